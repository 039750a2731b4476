import { followGuide } from "./guide.ts";

Deno.test("the Kubernetes guide works with PostgreSQL", (test) => followGuide(test, "PostgreSQL"));
