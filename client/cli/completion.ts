/**
 * `distrilock completion`: generates shell completion scripts from the command table.
 *
 * Sources: bash(1) "Programmable Completion", zshcompsys(1), fish complete(1).
 *
 * @module
 */
import { type Command, operandKinds, optionsOf, type OptionSpec } from "./command.ts";
import { printData } from "./output.ts";

const SCRIPTS = { bash: bashScript, zsh: zshScript, fish: fishScript };

/** Creates the `completion` command, whose scripts cover `others` and the command itself. */
export function completion(others: readonly Command[]): Command {
  const command: Command = {
    name: "completion",
    group: "setup",
    operands: "bash|zsh|fish",
    summary: "Print a shell completion script",
    description: "Prints a script that adds tab completion for commands, options and option values.",
    options: [],
    examples: [
      ['eval "$(distrilock completion bash)"', "bash: add this line to ~/.bashrc"],
      ["distrilock completion zsh >~/.zfunc/_distrilock", "zsh: save to a directory in $fpath"],
      [
        "distrilock completion fish >~/.config/fish/completions/distrilock.fish",
        "fish: save to the completions directory",
      ],
    ],
    async run({ operands: [shell] }) {
      const script = SCRIPTS[shell as keyof typeof SCRIPTS];
      await printData(script([...others, command]));
    },
  };
  return command;
}

/** Returns the choices for a command's first operand if it has the form `a|b`. */
function operandChoices(command: Command): readonly string[] {
  const [first = ""] = operandKinds(command);
  return first.includes("|") ? first.split("|") : [];
}

function optionNames({ name, short }: OptionSpec): readonly string[] {
  return short === undefined ? [`--${name}`] : [`--${name}`, `-${short}`];
}

function bashScript(commands: readonly Command[]): string {
  const cases = commands.map((command) => {
    const words = [...optionsOf(command).map(({ name }) => `--${name}`), ...operandChoices(command)];
    return `    ${command.name}) words='${words.join(" ")}' ;;`;
  });
  const values = distinctOptions(commands).filter(({ value }) => value !== undefined).map((option) => {
    const reply = option.isPath
      ? 'compopt -o filenames; COMPREPLY=($(compgen -f -- "$word"))'
      : `COMPREPLY=($(compgen -W '${(option.choices ?? []).join(" ")}' -- "$word"))`;
    return `    ${optionNames(option).join("|")}) ${reply}; return ;;`;
  });
  return `# bash completion for distrilock
_distrilock() {
  local word=\${COMP_WORDS[COMP_CWORD]} before=\${COMP_WORDS[COMP_CWORD-1]} command=\${COMP_WORDS[1]} words index
  COMPREPLY=()
  if [ "$COMP_CWORD" -eq 1 ]; then
    COMPREPLY=($(compgen -W '${commands.map(({ name }) => name).join(" ")} --help --version' -- "$word"))
    return
  fi
  # After --, delegate to the completion of the wrapped command.
  for ((index = 2; index < COMP_CWORD; index++)); do
    if [ "\${COMP_WORDS[index]}" = -- ]; then
      if declare -F _comp_command_offset >/dev/null; then _comp_command_offset $((index + 1))
      elif declare -F _command_offset >/dev/null; then _command_offset $((index + 1))
      else compopt -o default; fi
      return
    fi
  done
  case $before in
${values.join("\n")}
  esac
  case $command in
${cases.join("\n")}
  esac
  COMPREPLY=($(compgen -W "$words" -- "$word"))
}
complete -F _distrilock distrilock
`;
}

/** Deduplicates options by name, merging their choices across commands. */
function distinctOptions(commands: readonly Command[]): readonly OptionSpec[] {
  const options = new Map<string, OptionSpec>();
  for (const option of commands.flatMap(optionsOf)) {
    const choices = new Set([...options.get(option.name)?.choices ?? [], ...option.choices ?? []]);
    options.set(option.name, choices.size === 0 ? option : { ...option, choices: [...choices] });
  }
  return [...options.values()];
}

function zshScript(commands: readonly Command[]): string {
  const quoted = (text: string) => `'${text.replaceAll("'", "'\\''")}'`;
  const names = commands.map(({ name, summary }) => `    ${quoted(`${name}:${summary}`)}`);
  const optionLines = (option: OptionSpec) => {
    const help = option.help.replaceAll(/[[\]:]/g, (sign) => `\\${sign}`);
    const values = option.isPath ? "_files" : option.choices ? `(${option.choices.join(" ")})` : "";
    const value = option.value === undefined ? "" : `:${option.value.replaceAll(":", "\\:")}:${values}`;
    return optionNames(option).map((name) => quoted(`${option.repeats ? "*" : ""}${name}[${help}]${value}`));
  };
  const cases = commands.map((command) => {
    const choices = operandChoices(command);
    const lines = [
      ...optionsOf(command).flatMap(optionLines),
      ...(command.operands.includes("-- CMD") ? ["'*:: :_distrilock_tail'"] : []),
      ...(choices.length > 0 ? [`'1:word:(${choices.join(" ")})'`] : []),
    ];
    return `    ${command.name})\n      _arguments -S ${lines.join(" \\\n        ")} ;;`;
  });
  return `#compdef distrilock
# zsh completion for distrilock
_distrilock_tail() {
  local at=\${words[(ie)--]}
  if (( at < CURRENT )); then
    shift $at words
    (( CURRENT -= at ))
    _normal
  fi
}
_distrilock() {
  local -a commands=(
${names.join("\n")}
  )
  if (( CURRENT == 2 )); then
    _describe command commands
    return
  fi
  shift words
  (( CURRENT-- ))
  case $words[1] in
${cases.join("\n")}
  esac
}
if [ "$funcstack[1]" = _distrilock ]; then _distrilock "$@"; else compdef _distrilock distrilock; fi
`;
}

function fishScript(commands: readonly Command[]): string {
  const quoted = (text: string) => `'${text.replaceAll("\\", "\\\\").replaceAll("'", "\\'")}'`;
  const lines = commands.flatMap((command) => {
    const { name, summary, operands } = command;
    const after = `complete -c distrilock -n '__fish_seen_subcommand_from ${name}`;
    const options = optionsOf(command).map(({ name, short, value, isPath, choices, help }) => {
      const values = choices ? ` -x -a ${quoted(choices.join(" "))}` : isPath ? " -r -F" : value ? " -x" : "";
      return `${after}'${short === undefined ? "" : ` -s ${short}`} -l ${name}${values} -d ${quoted(help)}`;
    });
    const words = operandChoices(command);
    return [
      `complete -c distrilock -n __fish_use_subcommand -x -a ${name} -d ${quoted(summary)}`,
      ...options,
      ...(words.length > 0 ? [`${after}' -x -a ${quoted(words.join(" "))}`] : []),
      ...(operands.includes("-- CMD")
        ? [
          `${after}; and contains -- -- (commandline -opc)' -x -a '(__fish_complete_subcommand --fcs-skip=2)'`,
        ]
        : []),
    ];
  });
  return ["# fish completion for distrilock", "complete -c distrilock -f", ...lines, ""].join("\n");
}
