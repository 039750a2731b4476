/**
 * The versions of Spring Boot and ShedLock that the tests in this folder run with.
 *
 * @module
 */
import { dependenciesOf } from "../../drivers/java.ts";

export const SPRING = import.meta.dirname!;
export const STACKS = [
  { boot: "3.5.16", shedLock: "6.9.2", tests: [`${SPRING}/*.java`] },
  { boot: "4.2.0", shedLock: "7.2.1", tests: [`${SPRING}/**/*.java`] },
];

/** Returns the class path of a stack. */
export function libraries({ boot, shedLock }: { boot: string; shedLock: string }): Promise<string> {
  return dependenciesOf(SPRING, [`-Dboot.version=${boot}`, `-Dshedlock.version=${shedLock}`]);
}
