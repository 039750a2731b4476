package distrilock;

import java.io.Serializable;
import java.util.Map;

/**
 * A holder or waiter. Details that its client has not supplied are empty or 0.
 *
 * @param client the name of the client
 * @param token 0 for a waiter
 */
public record Party(
    String client,
    String host,
    long pid,
    Mode mode,
    long token,
    String reason,
    Map<String, String> labels)
    implements Serializable {}
