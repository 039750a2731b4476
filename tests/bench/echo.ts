/**
 * A server that responds to lines without locking anything, as an upper bound on Deno's throughput.
 *
 * @module
 */

const ENCODER = new TextEncoder();
const [GRANT, RELEASE, LINE_END, SECOND_OF_ON] = [
  ENCODER.encode("GIVE 1 1\n"),
  ENCODER.encode("NO 1\n"),
  0x0a,
  0x4e,
];

async function answer(socket: Deno.TcpConn): Promise<void> {
  const [input, output] = [new Uint8Array(65_536), new Uint8Array(65_536)];
  for (let rest = 0;;) {
    const count = await socket.read(input.subarray(rest));
    if (count === null) break;
    let [start, length] = [0, 0];
    for (let at = 0; at < rest + count; at++) {
      if (input[at] !== LINE_END) continue;
      const line = input[start + 1] === SECOND_OF_ON ? GRANT : RELEASE;
      output.set(line, length);
      length += line.length;
      start = at + 1;
    }
    input.copyWithin(0, start, rest + count);
    rest += count - start;
    // Like the daemon, read the whole batch before writing any response.
    await undefined;
    for (let sent = 0; sent < length;) sent += await socket.write(output.subarray(sent, length));
  }
  socket.close();
}

const listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
console.log(`port ${listener.addr.port}`);
for await (const socket of listener) {
  socket.setNoDelay(true);
  answer(socket).catch(() => socket.close());
}
