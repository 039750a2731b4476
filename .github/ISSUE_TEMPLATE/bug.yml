name: Bug report
description: Something does not work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Remove access keys and lease keys from everything that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the steps or code to reproduce it, and the full error message.
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Your setup
      description: The output of `distrilock status`, the store, the operating system, and the client with its version.
      render: text
    validations:
      required: true
  - type: textarea
    id: evidence
    attributes:
      label: Logs and history
      description: >-
        The server's log lines from that time. For a lost lock or two holders, add the output of
        `distrilock history NAME -o json` and each holder's fencing token. For a simulator failure, add the seed and
        the commit.
      render: text
