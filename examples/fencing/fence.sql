-- Fencing tokens in PostgreSQL. Run this file once. A lock holder then starts every transaction that reads or
-- writes protected data with `SELECT raise_fence(lock_name, token)`. The function rejects a token lower than
-- the highest seen. It also serializes these transactions per lock name until commit.
--
-- Call the function in a statement of its own. A read in the same statement would use a snapshot from before
-- the call, and miss a write that the call waited for.

CREATE TABLE IF NOT EXISTS fence (
  name  text   PRIMARY KEY,
  token bigint NOT NULL
);

CREATE OR REPLACE FUNCTION raise_fence(lock_name text, new_token bigint) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
  -- Check and update atomically. The row is locked even if the token is rejected.
  INSERT INTO fence AS f (name, token) VALUES (lock_name, new_token)
  ON CONFLICT (name) DO UPDATE SET token = excluded.token WHERE f.token <= excluded.token;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'cannot access % with stale token %: a newer lock holder has claimed it', lock_name, new_token
      USING ERRCODE = 'LK412';
  END IF;
END
$$;
