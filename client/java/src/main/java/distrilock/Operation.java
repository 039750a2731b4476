package distrilock;

import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/**
 * A request of the application, which moves to a new session if its session ends or drains. It
 * needs no thread while it waits. Methods require the monitor unless they start or await it.
 */
abstract class Operation<T> {
  /**
   * Selects the session, and limits the wait.
   *
   * @param timeoutMs when to stop waiting for a silent server, or {@link Moment#FOREVER_MS}
   * @param failsFast see {@link Call#failsFast}
   */
  record Limits(long graceMs, long timeoutMs, boolean failsFast) {}

  final SessionPool pool;

  /** Completes outside the monitor. */
  final CompletableFuture<T> result = new CompletableFuture<>();

  Session session;

  private final Limits limits;
  private Call pending;
  private Future<?> timeout;
  private Future<?> connectTimeout;
  private int attempts;
  private boolean isDone;

  Operation(SessionPool pool, Limits limits) {
    this.pool = pool;
    this.limits = limits;
  }

  /** Sends the first request of an attempt. */
  abstract void attempt();

  /** Undoes a request whose caller has given up. */
  void undo(Call call) {
    session.abandon(call);
  }

  final Operation<T> start() {
    pool.monitor.run(
        () -> {
          if (limits.timeoutMs < Moment.FOREVER_MS) {
            timeout = pool.monitor.schedule(limits.timeoutMs, this::timeOut);
          }
          nextAttempt();
        });
    return this;
  }

  private void nextAttempt() {
    if (isDone) {
      return;
    }
    if (pool.isClosed()) {
      fail(LockException.clientClosed());
      return;
    }
    Session chosen = pool.session(limits.graceMs);
    session = chosen;
    if (!chosen.hasOpened()) {
      long timeoutMs = pool.settings.connectTimeoutMs;
      connectTimeout = pool.monitor.schedule(timeoutMs, () -> timeOutUnlessOpen(chosen));
    }
    attempts++;
    attempt();
  }

  private void timeOutUnlessOpen(Session chosen) {
    if (!chosen.hasOpened()) {
      timeOut();
    }
  }

  private void timeOut() {
    if (!isDone) {
      abort(session.timeoutError());
    }
  }

  final void send(String op, Map<String, Object> fields, Call.Handler handler) {
    send(new Call(op, fields, handler));
  }

  final void send(Call call) {
    Call.Handler handler = call.handler;
    call.handler =
        (same, error) -> {
          pending = null;
          handler.accept(call, error);
        };
    call.failsFast = limits.failsFast;
    pending = call;
    session.send(call);
  }

  /** Retries if another session may succeed, and fails otherwise. */
  final void onError(LockException error) {
    boolean isOutage = !session.hasOpened() || (limits.failsFast && session.isUnreachable());
    boolean needsNewSession = error.is("SESSION_GONE") || error.is("DRAINING");
    // The store outage that has ended the last session continues.
    boolean isSameOutage = error.is("STORE_UNAVAILABLE") && attempts > 1;
    if (!isOutage && !pool.isClosed() && (needsNewSession || isSameOutage)) {
      retry();
    } else {
      fail(error);
    }
  }

  final void retry() {
    pool.monitor.schedule(Threads.backoffMs(attempts - 1), this::nextAttempt);
  }

  final void succeed(T value) {
    finish(() -> result.complete(value));
  }

  final void fail(RuntimeException error) {
    finish(() -> result.completeExceptionally(error));
  }

  private void finish(Runnable completion) {
    isDone = true;
    Monitor.cancel(timeout);
    Monitor.cancel(connectTimeout);
    pool.monitor.afterUnlock(completion);
  }

  private boolean abort(RuntimeException error) {
    if (isDone) {
      return false;
    }
    if (pending != null) {
      undo(pending);
    }
    fail(error);
    return true;
  }

  /** Withdraws the request, and returns false if it has already finished. */
  final boolean cancel() {
    return pool.monitor.get(() -> abort(new CancellationException()));
  }

  /** Waits for the result. An interrupt withdraws the request, unless the result came first. */
  final T await() throws InterruptedException {
    try {
      return result.get();
    } catch (ExecutionException e) {
      return join();
    } catch (InterruptedException e) {
      if (cancel()) {
        throw e;
      }
      Thread.currentThread().interrupt();
      return join();
    }
  }

  /** Waits for the result. An interrupt stays pending, and costs no place in the queue. */
  final T join() {
    try {
      return result.join();
    } catch (CompletionException e) {
      throw ((LockException) e.getCause()).copy();
    }
  }

  /** Starts a request that has no effects. */
  static Operation<Message> query(
      SessionPool pool, String op, Map<String, Object> fields, boolean failsFast) {
    long connectMs = failsFast ? 0 : pool.settings.connectTimeoutMs;
    long timeoutMs = connectMs + Session.RESPONSE_TIMEOUT_MS;
    return query(pool, op, fields, new Limits(pool.settings.graceMs, timeoutMs, failsFast));
  }

  static Operation<Message> query(
      SessionPool pool, String op, Map<String, Object> fields, Limits limits) {
    return new Operation<Message>(pool, limits) {
      @Override
      void attempt() {
        send(op, fields, this::onResponse);
      }

      private void onResponse(Call call, LockException error) {
        if (error == null) {
          succeed(call.response);
        } else {
          onError(error);
        }
      }
    }.start();
  }
}
