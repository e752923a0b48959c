import { expect, test } from "vitest";
import { itemsOf } from "../../src/langgraph/values.js";

const ITEMS = [
  1,
  12,
  "",
  "a,]",
  '\\"]\\',
  "😀",
  "\ud83d",
  "\ufeff",
  [],
  [[1], {}],
  { "}": [","] },
  null,
];

test("a list is split into the JSON of its items, whichever items are expected", () => {
  const texts = ITEMS.map((item) => JSON.stringify(item));
  const lists = [
    [],
    texts,
    ...texts.flatMap((first) => [[first], ...texts.map((second) => [first, second])]),
  ];

  for (const list of lists) {
    const results = lists.map((expected) => JSON.stringify(itemsOf(`[${list}]`, expected)));
    expect(new Set(results)).toEqual(new Set([JSON.stringify(list)]));
  }
});
