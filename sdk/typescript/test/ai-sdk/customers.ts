/**
 * Serves a few customers with the README's route, and prints their chats as their tabs show them.
 * With a chat, its user and the inbox's code, runs that code instead.
 */
import { convertToModelMessages, generateText, tool } from "ai";
import { z } from "zod";
import { Chat, Statehouse } from "../../src/index.js";
import { loadRoute, model, script, settle, Tab } from "./application.js";

const [url = "", token, namespace = "", format = "", chatId, owner = "", code] =
  process.argv.slice(2);
const client = new Statehouse(url, { token, namespace });
const route = await loadRoute(client);
const markdown = (text: string) => format.replace("%s", text);

async function threadOf(tab: Tab, user: string) {
  if (tab.error) throw tab.error;
  const messages = (await convertToModelMessages(tab.messages)).flatMap<object>(
    ({ role, content }) => {
      const parts = content as any[];
      if (role === "tool") {
        return parts.flatMap(({ output }) =>
          output ? [{ role, text: String(output.value) }] : [],
        );
      }
      const text = parts.flatMap((part) => part.text ?? []).join("");
      return [{ role, text, calls: parts.flatMap((part) => part.toolName ?? []) }];
    },
  );
  const waiting = tab.calls.filter(({ state }) => state === "approval-requested");
  const pending = waiting.map(({ type }) => type.slice("tool-".length));
  return { agent_id: `chat/${tab.id}`, messages, user, pending };
}

async function serve() {
  const refund = (order: string) => ({ tool: "refund", input: { order } });
  const ada = await Tab.open(route, "mugs", "ada");
  script.push({ tool: "locate" }, markdown("We ship to France"));
  await ada.sendMessage({ text: "Do you ship to my country?" });
  await ada.output("Paris");
  script.push(markdown("Which colour"), markdown("Which size"));
  await ada.sendMessage({ text: "I want new cups" });
  await ada.regenerate();
  script.push(refund("1041"), markdown("Your money is on its way"));
  await ada.sendMessage({ text: "Refund the broken mugs", messageId: ada.messages[2]?.id });
  await ada.decide(true);

  const ben = await Tab.open(route, "grinder", "ben");
  script.push(refund("1044"));
  await ben.sendMessage({ text: "The grinder is too loud" });
  return [await threadOf(ada, "ada"), await threadOf(ben, "ben")];
}

async function resume() {
  const execute = () => "refunded";
  const refund = tool({
    inputSchema: z.object({ order: z.string() }),
    needsApproval: true,
    execute,
  });
  const scope = { Chat, client, generateText, model, tools: { refund }, isApproved: true };
  script.push(markdown("The grinder is paid back"));
  await new Function(...Object.keys(scope), `return (async () => {${code}})()`)(
    ...Object.values(scope),
  );
  return [await threadOf(await Tab.open(route, chatId, owner), owner)];
}

const threads = await (code ? resume() : serve());
await settle();
console.log(JSON.stringify(threads));
