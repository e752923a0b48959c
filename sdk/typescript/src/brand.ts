/**
 * Makes `instanceof` work between copies of this package.
 *
 * A program that uses both `import` and `require` loads both builds, each with its own classes.
 */

/** Have each class recognize the instances of its other copies. Names are keys, for minifiers. */
export function brand(classes: Record<string, { prototype: object }>): void {
  for (const [name, Class] of Object.entries(classes)) {
    const mark = Symbol.for(`statehouse.class.${name}`);
    Object.defineProperty(Class.prototype, mark, { value: true });
    Object.defineProperty(Class, Symbol.hasInstance, {
      value(this: object, value: unknown): boolean {
        // An application's subclass inherits this method, and must match only its own instances.
        if (this !== Class) return Function.prototype[Symbol.hasInstance].call(this, value);
        return typeof value === "object" && value !== null && mark in value;
      },
    });
  }
}
