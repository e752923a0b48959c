import { expect, test } from "vitest";
import { Codec, itemsOf } from "../../src/langgraph/values.js";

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

test("another serializer's text is sent as JSON only if it is JSON", async () => {
  const serde = {
    dumpsTyped: async (text: string): Promise<[string, Uint8Array]> => [
      "json",
      new TextEncoder().encode(text),
    ],
    loadsTyped: async (_: string, data: Uint8Array | string) =>
      new TextDecoder().decode(data as Uint8Array),
  };
  const codec = new Codec(serde, false);

  const sealed = await codec.dump("c2VjcmV0", "messages");

  expect(sealed).toEqual({ kind: "json", data: btoa("c2VjcmV0") });
  expect(await codec.load(sealed)).toBe("c2VjcmV0");
  expect(await codec.dump("[1]", "messages")).toEqual({ text: "[1]" });
});
