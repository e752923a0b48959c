import { expect, test } from "vitest";
import { InvalidValueError } from "../src/index.js";
import { parse, stringify } from "../src/json.js";
import { encodeValue } from "../src/records.js";
import { EventParser } from "../src/server-sent-events.js";

test.each([
  ["9007199254740991", 9007199254740991],
  ["9007199254740992", 9007199254740992n],
  ["[-9007199254740993]", [-9007199254740993n]],
  ["1.152921504606847e+18", 2 ** 60],
  ["0.30000000000000004", 0.1 + 0.2],
  ["-0.0", -0],
  ['"9007199254740993"', "9007199254740993"],
  [
    '{"a\\\\":9007199254740993,"b\\"9007199254740993":1}',
    { "a\\": 9007199254740993n, 'b"9007199254740993': 1 },
  ],
  ['"\\ud83d"', "\ud83d"],
])("%s is exact in both directions", (text, value) => {
  expect(parse(text)).toStrictEqual(value);
  expect(stringify(value)).toBe(text);
});

test("__proto__ is an ordinary name", () => {
  const text = '{"__proto__":{"admin":9007199254740993}}';
  expect(Object.getPrototypeOf(parse(text))).toBe(Object.prototype);
  expect(stringify(parse(text))).toBe(text);
});

test("undefined properties are omitted, and toJSON is used", () => {
  expect(stringify({ a: undefined, b: new Date(0) })).toBe('{"b":"1970-01-01T00:00:00.000Z"}');
});

const circular: Record<string, unknown> = {};
circular.self = circular;

test.each([
  [{ readings: [1, Number.NaN] }, "$.readings[1] is NaN"],
  [Number.POSITIVE_INFINITY, "$ is Infinity"],
  [undefined, "$ is undefined"],
  [new Array(1), "$[0] is undefined"],
  [{ run() {} }, "$.run is a function"],
  [{ seen: new Set([1]) }, "$.seen has the type Set"],
  [{ photo: Buffer.from("x") }, "$.photo has the type Uint8Array"],
  [Promise.resolve(1), "$ has the type Promise"],
  [[new Date(Number.NaN)], "$[0] is an invalid Date"],
  [["😀".slice(0, 1)], "$[0] has an unpaired surrogate"],
  [{ "\ud83d": 1 }, "has an unpaired surrogate"],
  [circular, "is circular"],
])("inexact value %# is rejected", (value, message) => {
  expect(() => encodeValue(value)).toThrow(InvalidValueError);
  expect(() => encodeValue(value)).toThrow(message);
});

test("server-sent events may be cut at any byte", () => {
  const bytes = new TextEncoder().encode('id: 1\ndata: "😀\u2028"\n\nid: 2\n\nid: 3\ndata: 1\n');
  const parser = new EventParser();
  const messages = [...bytes].flatMap((byte) => parser.push(Uint8Array.of(byte)));
  expect(messages).toEqual([{ id: "1", data: '"😀\u2028"' }, { id: "2" }]);
});
