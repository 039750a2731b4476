package distrilock;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * A connection that carries lines of JSON [P-1]. Callers only queue their frames for a writer
 * thread: a write can block, and interrupting a virtual thread during one would close the socket.
 */
final class Connection implements AutoCloseable {
  /** Generous, because the response to a resume lists all the locks of a session. */
  private static final int MESSAGE_BYTES_MAX = 64 << 20;

  /** The response to the hello, and when that request was sent. */
  Message hello;

  Moment helloSent;

  /** The TCP socket, which closes without blocking, unlike a TLS socket. */
  private final Socket socket;

  private final InputStream input;
  private final OutputStream output;
  private final byte[] buffer = new byte[32 << 10];
  private final ByteArrayOutputStream line = new ByteArrayOutputStream();
  private final BlockingQueue<String> frames = new LinkedBlockingQueue<>();
  private volatile Thread writer;

  /** What arrived together with the response of {@link #exchange}, such as a grant or a loss. */
  private List<Message> unread = List.of();

  Connection(Socket socket, Socket stream) throws IOException {
    this.socket = socket;
    input = stream.getInputStream();
    output = stream.getOutputStream();
  }

  static String frame(long id, String op, Map<String, Object> fields) {
    var frame = new StringBuilder(128).append("{\"id\":").append(id);
    frame.append(",\"op\":\"").append(op).append('"');
    return Json.writeFields(frame, fields, ",").append("}\n").toString();
  }

  /** Writes a frame and returns the first response. Only for use before {@link #startWriter}. */
  Message exchange(String frame) throws IOException {
    output.write(frame.getBytes(StandardCharsets.US_ASCII));
    while (true) {
      List<Message> messages = read();
      for (int i = 0; i < messages.size(); i++) {
        if (!messages.get(i).has("push")) {
          unread = messages.subList(i + 1, messages.size());
          return messages.get(i);
        }
      }
    }
  }

  /** Returns the unread messages, or waits for more bytes and returns those that they complete. */
  List<Message> read() throws IOException {
    if (!unread.isEmpty()) {
      List<Message> messages = unread;
      unread = List.of();
      return messages;
    }
    int length = input.read(buffer);
    if (length < 0) {
      throw new EOFException("the server closed the connection");
    }
    var messages = new ArrayList<Message>();
    int start = 0;
    for (int end = 0; end < length; end++) {
      if (buffer[end] == '\n') {
        line.write(buffer, start, end - start);
        messages.add(parseLine());
        start = end + 1;
      }
    }
    line.write(buffer, start, length - start);
    if (line.size() > MESSAGE_BYTES_MAX) {
      throw new IOException("a message from the server exceeds 64 MiB");
    }
    return messages;
  }

  private Message parseLine() throws IOException {
    try {
      return Json.parse(line.toString(StandardCharsets.UTF_8));
    } catch (IllegalArgumentException e) {
      throw new IOException("malformed message from the server: " + e.getMessage(), e);
    } finally {
      line.reset();
    }
  }

  /** Starts writing the frames from {@link #send}, and removes the timeout for reads. */
  void startWriter() throws IOException {
    socket.setSoTimeout(0);
    writer = Threads.start("writer", this::writeFrames);
  }

  void send(String frame) {
    frames.add(frame);
  }

  private void writeFrames() {
    var batch = new ArrayList<String>();
    try {
      while (true) {
        batch.add(frames.take());
        // Let the other runnable callers add their requests, so that they share one system call.
        Thread.yield();
        frames.drainTo(batch);
        output.write(String.join("", batch).getBytes(StandardCharsets.US_ASCII));
        batch.clear();
      }
    } catch (IOException | InterruptedException e) {
      // The reader reports the failure, after it has read the server's last messages.
    }
  }

  boolean isClosed() {
    return socket.isClosed();
  }

  /** Ends reads and writes. May be called more than once. */
  @Override
  public void close() {
    close(socket);
    if (writer != null) {
      writer.interrupt();
    }
  }

  static void close(Socket socket) {
    try {
      socket.close();
    } catch (IOException e) {
      Threads.warn("Cannot close a socket.", e);
    }
  }
}
