/**
 * Writes whole buffers. A single write to a file or socket may accept only some of the bytes (write(2)).
 *
 * @module
 */

/** Writes all of `bytes`. Rejects with the writer's error, possibly after a partial write. */
export async function writeAll(
  writer: { write(bytes: Uint8Array): Promise<number> },
  bytes: Uint8Array,
): Promise<void> {
  for (let sent = 0; sent < bytes.length;) sent += await writer.write(bytes.subarray(sent));
}

/** Writes all of `bytes`. Throws the writer's error, possibly after a partial write. */
export function writeAllSync(writer: { writeSync(bytes: Uint8Array): number }, bytes: Uint8Array): void {
  let sent = writer.writeSync(bytes);
  while (sent < bytes.length) sent += writer.writeSync(bytes.subarray(sent));
}
