import { rejects } from "node:assert/strict";
import { isRefused } from "../../../../server/runtime/system_error.ts";
import { GrpcCalls } from "../../../../server/store/etcd/grpc_calls.ts";
import { freePorts } from "../../../support/ports.ts";

Deno.test("[P-162] a stopped member is distinguished from a silent one", async () => {
  const failsWith = async (url: string, isExpected: (error: unknown) => boolean) => {
    const calls = new GrpcCalls({ endpoints: [url], callMs: 300 });
    await rejects(calls.members(), isExpected).finally(() => calls.close());
  };
  const [closed] = freePorts(1);
  await failsWith(`http://127.0.0.1:${closed}`, isRefused);
  await failsWith(`https://127.0.0.1:${closed}`, isRefused);
  using silent = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  await failsWith(`http://127.0.0.1:${silent.addr.port}`, (error) => !isRefused(error));
});
