package placeholder

import (
	"path"
	"slices"
	"strings"
)

// This file finds the programs in a command that take shell code as arguments. It works on outlines. An outline is
// a word in which the marks below replace any text that is known only at run time.
const (
	valueMark    = "\x00" // a placeholder
	derivedMark  = "\x01" // text that a script may have derived from a value
	variableMark = "\x02" // a script's variable
)

// outline returns the word's text with each placeholder replaced by valueMark. {#} and {%} are always numbers, so
// they become "1".
func (w word) outline() string {
	return w.fill(func(h hole) string {
		if h.column == number || h.column == slot {
			return "1"
		}
		return valueMark
	})
}

func hasValue(outline string) bool { return strings.ContainsAny(outline, valueMark+derivedMark) }

// isShell reports whether a program is a shell that uses the syntax of sh.
func isShell(program string) bool {
	switch strings.TrimRight(strings.TrimSuffix(path.Base(program), "-static"), "0123456789.-") {
	case "sh", "ash", "dash", "bash", "rbash", "zsh", "ksh", "lksh", "mksh", "oksh", "pdksh", "posh", "yash", "hush":
		return true
	}
	return false
}

// startsNothing reports whether a program, such as echo or grep, is known never to run its arguments. A shell's
// name among those arguments is just text.
func startsNothing(program string) bool {
	return slices.Contains([]string{
		"echo", "printf", "grep", "egrep", "fgrep", "zgrep", "rg", "which", "ls", "cat", "cd", "cp", "mv", "mkdir", "tee",
	}, path.Base(program))
}

// shellOptions returns the letters of a shell's options, and the index of the first argument after them.
func shellOptions(args []string) (letters string, operand int) {
	for ; operand < len(args); operand++ {
		switch arg := args[operand]; {
		case arg == "-" || arg == "--":
			return letters, operand + 1
		case arg == "--rcfile" || arg == "--init-file" || arg == "--emulate":
			operand++
		case strings.HasPrefix(arg, "--"):
		case strings.HasPrefix(arg, "-o") && len(arg) > len("-oeuxc"): // an option with its name attached, such as -opipefail in zsh and ksh
		case strings.HasPrefix(arg, "-") || strings.HasPrefix(arg, "+"):
			letters += arg[1:]
			operand += strings.Count(strings.ToLower(arg), "o") // each -o or -O takes an option name
		default:
			return letters, operand
		}
	}
	return letters, len(args)
}

// scriptIndex returns the index of the script in a command such as sh -c SCRIPT; 0 for other commands.
func scriptIndex(command []string) int {
	if isShell(command[0]) {
		if letters, at := shellOptions(command[1:]); strings.Contains(letters, "c") && at+1 < len(command) {
			return at + 1
		}
	}
	return 0
}

// readsCode reports whether a command runs its standard input as shell code.
func readsCode(command []string, first bool) bool {
	switch name, args := path.Base(command[0]), command[1:]; {
	case isShell(name):
		letters, at := shellOptions(args)
		return !slices.Contains(args[:at], "--version") && (strings.Contains(letters, "s") || isPipe(args[at:]))
	case name == "ssh":
		return len(remoteCommand(args)) == 0
	case name == "xargs": // with -I or -i, xargs inserts its input into a shell's script
		replaces := len(optionValue(args, "I", "--replace"))+len(optionValue(args, "i", "--replace")) > 0
		return replaces && slices.ContainsFunc(args, isShell)
	case first && (name == "." || name == "source"):
		return isPipe(args)
	}
	return false
}

// isPipe reports whether a shell with these operands reads its script from a pipe. It needn't look for <(…), which
// never appears in an outline.
func isPipe(operands []string) bool {
	return len(operands) == 0 || operands[0] == "/dev/stdin" || path.Base(path.Dir(operands[0])) == "fd"
}

// codeOf returns the arguments of a command that are parsed as shell code. Program names that are also common
// arguments, such as "watch", are recognized only as the first word.
func codeOf(command []string, first bool) []string {
	if at := scriptIndex(command); at > 0 {
		return command[at : at+1]
	}
	switch args := command[1:]; path.Base(command[0]) {
	case "eval", "trap", "alias", "watch", "parallel":
		if first {
			return args
		}
	case "ssh", "rsh":
		return remoteCommand(args)
	case "sg", "tmux", "pdsh", "clush":
		return args
	case "su", "runuser", "script", "csh", "tcsh", "fish":
		return optionValue(args, "c", "--command")
	case "flock":
		if rest := operands(args, "wE", "--timeout", "--wait", "--conflict-exit-code"); len(rest) > 1 && isOption(rest[1]) {
			return rest[2:] // the option after the lock file must be -c, so the rest is code
		}
	case "env":
		return optionValue(args[:len(args)-len(operands(args, "uCS", "--unset", "--chdir", "--split-string"))], "S", "--split-string")
	case "docker", "podman":
		if slices.ContainsFunc(optionValue(args, "", "--entrypoint"), isShell) {
			return optionValue(args, "c", "--command")
		}
	case "sbatch":
		return optionValue(args, "", "--wrap")
	}
	return nil
}

func isOption(arg string) bool { return strings.HasPrefix(arg, "-") }

// operands returns the arguments after the leading options. To skip the options' values, it needs to know which
// options take a value: letters lists the short options, and long the long options.
func operands(args []string, letters string, long ...string) []string {
	for len(args) > 0 && isOption(args[0]) {
		takesNext := strings.IndexAny(args[0], letters) == len(args[0])-1 || slices.Contains(long, args[0])
		args = args[1:]
		if takesNext && len(args) > 0 {
			args = args[1:]
		}
	}
	return args
}

// remoteCommand returns the arguments of ssh that follow the host.
func remoteCommand(args []string) []string {
	rest := operands(args, "BbcDEeFIiJLlmOoPpQRSWw")
	return rest[min(1, len(rest)):]
}

// optionValue returns the value of the option with the given short or long name. The value may be in the same
// argument, as in --wrap=X, or in the next argument.
func optionValue(args []string, letter, long string) []string {
	for i, arg := range args {
		value, found := strings.CutPrefix(arg, long)
		if letter != "" && isOption(arg) && !isOption(arg[1:]) {
			_, value, found = strings.Cut(arg, letter)
		}
		if found && value != "" {
			return []string{strings.TrimPrefix(value, "=")}
		} else if found {
			return args[i+1 : min(i+2, len(args))]
		}
	}
	return nil
}

// findScripts finds the shell scripts in the command, and prepares them to receive values. It treats every word as
// a possible program name, because there is no complete list of wrappers such as env, timeout and docker.
func (c *Command) findScripts() (err error) {
	var outlines []string
	for _, w := range c.words {
		outlines = append(outlines, w.outline())
	}
	for i := 0; i < len(outlines) && c.parser == "" && !startsNothing(outlines[0]); i++ {
		at := i + scriptIndex(outlines[i:])
		losesValues := at > i && slices.ContainsFunc(outlines[:i], func(program string) bool {
			// Under these programs, values can't be passed to the script as parameters. xargs may append $0, which
			// must come before the values. systemd-run expands the script's variables itself.
			return path.Base(program) == "xargs" && at == len(outlines)-1 || path.Base(program) == "systemd-run"
		})
		if at == i || losesValues || len(c.words[at].holes) == 0 || outlines[at] == valueMark {
			c.inspect(outlines[i:], i == 0)
			continue
		}
		c.words[at], err = newScript(c.words[at], outlines[i])
		if err != nil {
			return err
		}
		c.noteShell(outlines[i], i == 0)
		c.inspectScript(outlines[at])
		i = at
	}
	return nil
}

// inspectScript records the programs in a script that could run a value as code.
func (c *Command) inspectScript(outline string) {
	c.usesArrays = c.usesArrays || arraySyntax.MatchString(outline)
	for _, command := range commandsOf(outline) {
		for i := 0; i < len(command) && !startsNothing(command[0]); i++ {
			first := i == 0 || command[i-1] == "{"
			c.inspect(command[i:], first)
			if readsCode(command[i:], first) {
				c.parser = command[i]
			}
		}
	}
}

// inspect records whether the first word of a command is a program that could run a value as code.
func (c *Command) inspect(command []string, first bool) {
	switch code := codeOf(command, first); {
	case slices.Equal(code, []string{valueMark}): // the value is the whole script, so the user wants it to run as code
	case slices.ContainsFunc(code, hasValue):
		c.parser = command[0]
	case isShell(command[0]):
		c.noteShell(command[0], first)
	}
}

// noteShell records a shell that receives placeholder values. An sh that another program starts is recorded as
// bash, because it may run in a container where sh is bash.
func (c *Command) noteShell(program string, first bool) {
	if !first && path.Base(program) == "sh" {
		program = "bash"
	}
	c.shells = append(c.shells, program)
}
