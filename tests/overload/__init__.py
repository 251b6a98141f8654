"""Tests members with a memory limit under generated loads. `scripts/test overload` runs it.

`main` parses the options and chooses the seeds. A seed selects hostile or ordinary clients:

- `mix` turns it into groups of hostile clients. `requests`, `sessions` and `http2` produce their
  bytes, and `load` sends them.
- `workload` turns it into the steps of an ordinary `application`. They write a `dataset`, read
  `lists` in the `background`, and take the members through their `lifecycle`.

Meanwhile, `honest` checks a user's requests, and `limit` measures each `member`.

`sizing` uses the same parts to check the documented sizing table.
"""
