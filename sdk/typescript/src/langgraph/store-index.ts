/** The store's `index` setting. The gateway chooses an item's texts, and they are embedded here. */
import type { EmbeddingsInterface } from "@langchain/core/embeddings";
import { invalidRequest, StatehouseError } from "../errors.js";
import { checkOptions, type Names } from "../option-names.js";
import type { Schemas } from "../transport.js";

type Vectors = Required<Schemas["StoreVectors"]>;
type Embed = (texts: string[]) => Promise<number[][]> | number[][];
type Pair = [text: string, vector: number[]];

/** LangGraph's `IndexConfig`. Give either `embeddings` or `embed`. */
export interface StoreIndexConfig {
  /** The number of dimensions of a vector. */
  dims: number;
  embeddings?: EmbeddingsInterface | undefined;
  /** The name that LangGraph's PostgreSQL store uses. It may be a function from texts to vectors. */
  embed?: EmbeddingsInterface | ((texts: string[]) => Promise<number[][]> | number[][]) | undefined;
  /** The paths to embed, such as `text` or `sections[*].title`. Defaults to the whole value. */
  fields?: string[] | undefined;
  /** The name to store with each vector. Defaults to the `model` of the embeddings. */
  model?: string | undefined;
  /** `"hybrid"` adds keyword search. Defaults to `"semantic"`. */
  mode?: "semantic" | "hybrid" | undefined;
}

const INDEX_NAMES: Names<StoreIndexConfig> = {
  dims: true,
  embeddings: true,
  embed: true,
  fields: true,
  model: true,
  mode: true,
};

export class StoreIndex {
  readonly settings: Schemas["StoreIndex"];
  readonly #embed: NonNullable<StoreIndexConfig["embed"]>;

  constructor(config: StoreIndexConfig) {
    checkOptions("a store's index", config, INDEX_NAMES);
    const { dims, embeddings, embed = embeddings, fields, model, mode } = config;
    if (!embed) throw invalidRequest("index needs `embeddings` and `dims`");
    this.#embed = embed;
    const names = embed as { model?: unknown; modelName?: unknown };
    const name = [model, names.model, names.modelName].find((n) => n && typeof n === "string");
    this.settings = {
      model: String(name ?? "unnamed"),
      dims,
      fields: fields ?? [],
      mode: mode ?? "semantic",
    };
  }

  /** Return the known vectors together with those of more texts. */
  async embed(texts: Schemas["StoreTexts"], known?: Vectors): Promise<Vectors> {
    const embed = this.#embed;
    const isFunction = typeof embed === "function";
    // The documents of a search are stored items, of which one must not fail the others.
    const pairDocuments = known?.queries.length ? pairedIfAccepted : paired;
    const [documents, queries] = await Promise.all([
      pairDocuments(texts.documents, isFunction ? embed : (all) => embed.embedDocuments(all)),
      paired(
        texts.queries,
        isFunction ? embed : (all) => Promise.all(all.map((text) => embed.embedQuery(text))),
      ),
    ]);
    return {
      documents: [...(known?.documents ?? []), ...documents],
      queries: [...(known?.queries ?? []), ...queries],
    };
  }
}

/** Like `paired`, but a text that the model refuses, as for its length, gets an empty vector. */
async function pairedIfAccepted(texts: string[], embed: Embed): Promise<Pair[]> {
  try {
    return await paired(texts, embed);
  } catch {
    // This throws if the model is down. The text is new, so no cache can answer for the model.
    await paired([`test ${Math.random()}`], embed);
  }
  if (texts.length === 1) {
    // The first failure may have been a short outage.
    return paired(texts, embed).catch(() => texts.map((text): Pair => [text, []]));
  }
  const middle = Math.floor(texts.length / 2);
  const first = await pairedIfAccepted(texts.slice(0, middle), embed);
  return [...first, ...(await pairedIfAccepted(texts.slice(middle), embed))];
}

async function paired(texts: string[], embed: Embed): Promise<Pair[]> {
  const vectors = texts.length > 0 ? await embed(texts) : [];
  if (vectors.length !== texts.length) {
    const counts = `${vectors.length} vectors for ${texts.length} texts`;
    throw new StatehouseError("Embedding", `the model returned ${counts}; nothing was written`);
  }
  // A model may return typed arrays.
  return vectors.map((vector, index) => [texts[index] as string, Array.from(vector)]);
}
