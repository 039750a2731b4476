package distrilock;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Stream;

/** A server whose responses a test writes, for the races that a real server rarely produces. */
final class ScriptedServer implements AutoCloseable {
  private static final int TIMEOUT_MS = 5_000;

  private final ServerSocket listener = new ServerSocket(0, 8, InetAddress.getByName("127.0.0.1"));
  private final List<Socket> sockets = new ArrayList<>();

  ScriptedServer() throws IOException {
    listener.setSoTimeout(TIMEOUT_MS);
  }

  String address() {
    return "distrilock://127.0.0.1:" + listener.getLocalPort();
  }

  /** Accepts a connection, and responds to its hello with these additional names and values. */
  Peer accept(Object... fields) throws IOException {
    return acceptAndSend(List.of(), fields);
  }

  /** Like {@link #accept}, with further messages in the same packet as the response. */
  Peer acceptAndSend(List<?> messages, Object... fields) throws IOException {
    Socket socket = listener.accept();
    socket.setSoTimeout(TIMEOUT_MS);
    sockets.add(socket);
    var peer = new Peer(socket);
    peer.hello = peer.expect("hello");
    var response = Json.object("id", peer.hello.number("id"), "session", "s", "grace", 30_000);
    response.putAll(Json.object(fields));
    peer.send(Stream.concat(Stream.of(response), messages.stream()).toArray());
    return peer;
  }

  @Override
  public void close() throws IOException {
    listener.close();
    for (Socket socket : sockets) {
      socket.close();
    }
  }

  static final class Peer {
    Message hello;

    private final Socket socket;
    private final BufferedReader input;

    private Peer(Socket socket) throws IOException {
      this.socket = socket;
      input =
          new BufferedReader(
              new InputStreamReader(socket.getInputStream(), StandardCharsets.UTF_8));
    }

    /** Returns the next request, and responds to any heartbeats before it. */
    Message expect(String op) throws IOException {
      Moment start = Moment.now();
      Message request = Json.parse(input.readLine());
      while (request.string("op").equals("ping")
          && !op.equals("ping")
          && start.elapsedMs() < TIMEOUT_MS) {
        respond(request);
        request = Json.parse(input.readLine());
      }
      assertEquals(op, request.string("op"), request.toString());
      return request;
    }

    void respond(Message request, Object... fields) throws IOException {
      var response = Json.object(fields);
      response.put("id", request.number("id"));
      send(response);
    }

    void refuse(Message request, String code) throws IOException {
      respond(request, "error", Json.object("code", code, "message", code));
    }

    /** Grants an acquire or a lease for a minute. */
    void grant(Message request) throws IOException {
      String name = request.string("name");
      respond(request, "name", name, "token", 7, "ttl", 60_000, "expiresIn", 60_000, "version", 1);
    }

    void send(Object... messages) throws IOException {
      var lines = new StringBuilder();
      for (Object message : messages) {
        Json.write(lines, message).append('\n');
      }
      socket.getOutputStream().write(lines.toString().getBytes(StandardCharsets.UTF_8));
    }

    void disconnect() throws IOException {
      socket.close();
    }
  }
}
