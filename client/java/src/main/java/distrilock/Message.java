package distrilock;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Function;

/** A parsed JSON object. A field that is absent or has another type reads as empty, 0 or false. */
record Message(Map<?, ?> fields) {
  boolean has(String name) {
    return fields.get(name) != null;
  }

  String string(String name) {
    return fields.get(name) instanceof String string ? string : "";
  }

  long number(String name) {
    return fields.get(name) instanceof Number number ? number.longValue() : 0;
  }

  boolean isTrue(String name) {
    return Boolean.TRUE.equals(fields.get(name));
  }

  Message object(String name) {
    return of(fields.get(name));
  }

  List<?> list(String name) {
    return fields.get(name) instanceof List<?> list ? list : List.of();
  }

  <T> List<T> objects(String name, Function<Message, T> convert) {
    return list(name).stream().map(Message::of).map(convert).toList();
  }

  /** Returns the error of a failed response, or null. */
  LockException error() {
    if (!has("error")) {
      return null;
    }
    Message error = object("error");
    String code = error.string("code");
    if (code.equals("BUSY") || code.equals("TIMEOUT")) {
      List<Party> blockedBy = error.objects("blockedBy", Message::toParty);
      long retryAfterMs = error.number("retryAfter");
      return new LockBusyException(code, error.string("message"), blockedBy, retryAfterMs);
    }
    return LockException.of(code, error.string("message"));
  }

  Party toParty() {
    var labels = new HashMap<String, String>();
    object("labels").fields.forEach((key, value) -> labels.put("" + key, "" + value));
    Message client = object("client");
    return new Party(
        client.string("name"),
        client.string("host"),
        client.number("pid"),
        Mode.of(string("mode")),
        number("token"),
        string("reason"),
        Map.copyOf(labels));
  }

  /** Returns the names or slots of a grant, without the client's prefix. */
  List<Grant> toGrants(String prefix) {
    return has("all") ? objects("all", each -> each.toGrant(prefix)) : List.of(toGrant(prefix));
  }

  private Grant toGrant(String prefix) {
    String name = string("name").substring(prefix.length());
    return new Grant(name, number("token"), (int) number("slot"));
  }

  private static Message of(Object value) {
    return new Message(value instanceof Map<?, ?> object ? object : Map.of());
  }
}
