// app/api/chat/route.ts
import { chatHandler } from "@statehouse/client/ai-sdk";
import { stepCountIs, tool } from "ai";
import { after } from "next/server";
import { z } from "zod";
import { client, model, ownsOrder, signedInUser } from "@/lib/server";

export const { GET, POST } = chatHandler(client, {
  user: signedInUser, // From the request to its user's id, or to undefined.
  waitUntil: after, // The turn is stored even if the browser leaves.
  answer: ({ turn, user }) => ({
    model,
    stopWhen: stepCountIs(5),
    tools: {
      limit: tool({
        inputSchema: z.object({}),
        execute: async () => (await turn.get<number>("policies", "refund_limit")) ?? 100,
      }),
      refund: tool({
        inputSchema: z.object({ order: z.string() }),
        needsApproval: true, // The customer confirms this, not your staff.
        execute: async ({ order }) => {
          if (!(await ownsOrder(user, order))) return "no such order";
          if (await turn.get("refunds", order)) return "already refunded";
          turn.put("refunds", order, { user });
          return "refunded";
        },
      }),
      // Without `execute`, it runs in the browser.
      locate: tool({ inputSchema: z.object({}), outputSchema: z.string() }),
    },
  }),
});
