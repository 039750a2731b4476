package distrilock;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.LongSupplier;

/**
 * Reads and writes JSON (RFC 8259). The JDK has no parser, and a library's version could conflict
 * with the application's.
 */
final class Json {
  private static final int DEPTH_MAX = 64;

  private final String text;
  private int position;

  private Json(String text) {
    this.text = text;
  }

  /** Returns a mutable object from alternating names and values. */
  static Map<String, Object> object(Object... namesAndValues) {
    var object = new LinkedHashMap<String, Object>();
    for (int i = 0; i < namesAndValues.length; i += 2) {
      object.put((String) namesAndValues[i], namesAndValues[i + 1]);
    }
    return object;
  }

  /**
   * Appends a value as ASCII. Null fields are omitted. A {@link LongSupplier} is evaluated now,
   * which keeps a relative time correct when a request is resent.
   */
  static StringBuilder write(StringBuilder out, Object value) {
    if (value instanceof String string) {
      return writeString(out, string);
    }
    if (value instanceof Map<?, ?> object) {
      return writeFields(out.append('{'), object, "").append('}');
    }
    if (value instanceof List<?> list) {
      out.append('[');
      for (int i = 0; i < list.size(); i++) {
        write(out.append(i == 0 ? "" : ","), list.get(i));
      }
      return out.append(']');
    }
    if (value instanceof LongSupplier supplier) {
      return out.append(supplier.getAsLong());
    }
    return out.append(value);
  }

  /** Appends an object's fields without braces, and puts {@code separator} before the first. */
  static StringBuilder writeFields(StringBuilder out, Map<?, ?> object, String separator) {
    for (var field : object.entrySet()) {
      if (field.getValue() != null) {
        writeString(out.append(separator), (String) field.getKey());
        write(out.append(':'), field.getValue());
        separator = ",";
      }
    }
    return out;
  }

  /** UTF-8 would turn a lone surrogate into "?", and so into another name. An escape keeps it. */
  private static StringBuilder writeString(StringBuilder out, String string) {
    out.append('"');
    for (int i = 0; i < string.length(); i++) {
      char c = string.charAt(i);
      if (c < ' ' || c > '~' || c == '"' || c == '\\') {
        out.append("\\u").append(Integer.toHexString(0x10000 | c), 1, 5);
      } else {
        out.append(c);
      }
    }
    return out.append('"');
  }

  /**
   * Parses an object.
   *
   * @throws IllegalArgumentException if the text is anything else
   */
  static Message parse(String text) {
    var parser = new Json(text);
    parser.expect('{');
    var object = parser.readObject(0);
    if (!text.substring(parser.position).isBlank()) {
      throw parser.syntaxError();
    }
    return new Message(object);
  }

  private Object readValue(int depth) {
    if (depth > DEPTH_MAX) {
      throw syntaxError();
    } else if (accept('"')) {
      return readString();
    } else if (accept('{')) {
      return readObject(depth);
    } else if (accept('[')) {
      return readArray(depth);
    }
    int start = position;
    while (position < text.length() && ",]} \t\r\n".indexOf(text.charAt(position)) < 0) {
      position++;
    }
    String literal = text.substring(start, position);
    return switch (literal) {
      case "true" -> true;
      case "false" -> false;
      case "null" -> null;
      default -> parseNumber(literal);
    };
  }

  private static Number parseNumber(String literal) {
    try {
      return Long.valueOf(literal);
    } catch (NumberFormatException notAnInteger) {
      return Double.valueOf(literal);
    }
  }

  private Map<String, Object> readObject(int depth) {
    var object = new HashMap<String, Object>();
    if (accept('}')) {
      return object;
    }
    do {
      expect('"');
      String name = readString();
      expect(':');
      object.put(name, readValue(depth + 1));
    } while (accept(','));
    expect('}');
    return object;
  }

  private List<Object> readArray(int depth) {
    var list = new ArrayList<>();
    if (accept(']')) {
      return list;
    }
    do {
      list.add(readValue(depth + 1));
    } while (accept(','));
    expect(']');
    return list;
  }

  private String readString() {
    var string = new StringBuilder();
    for (char c = next(); c != '"'; c = next()) {
      string.append(c == '\\' ? readEscape() : c);
    }
    return string.toString();
  }

  private char readEscape() {
    char c = next();
    if (c == 'u') {
      return (char) Integer.parseInt("" + next() + next() + next() + next(), 16);
    }
    int index = "\"\\/bfnrt".indexOf(c);
    if (index < 0) {
      throw syntaxError();
    }
    return "\"\\/\b\f\n\r\t".charAt(index);
  }

  private char next() {
    if (position == text.length()) {
      throw syntaxError();
    }
    return text.charAt(position++);
  }

  /** Skips whitespace, and then consumes {@code expected} if it is next. */
  private boolean accept(char expected) {
    char c = next();
    while (c <= ' ') {
      c = next();
    }
    if (c != expected) {
      position--;
    }
    return c == expected;
  }

  private void expect(char expected) {
    if (!accept(expected)) {
      throw syntaxError();
    }
  }

  private IllegalArgumentException syntaxError() {
    return new IllegalArgumentException("invalid JSON at position " + position);
  }
}
