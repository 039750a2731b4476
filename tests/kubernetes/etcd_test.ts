import { followGuide } from "./guide.ts";

Deno.test("the Kubernetes guide works with managed etcd", (test) => followGuide(test, "managed etcd"));
