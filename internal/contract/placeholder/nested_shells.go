package placeholder

import (
	"path"
	"regexp"
	"slices"
	"strings"
)

// This file finds the programs in a command that take shell code as arguments. A script of `sh -c` is rewritten to
// receive its values as parameters. Other such programs, which we call evaluators (ssh, su -c), would parse a
// value as code, so they are recorded, and checkInjectionSafety then restricts the values.
//
// The analysis runs before any value is known, so it works on outlines. An outline is a word in which a marker replaces
// any text that is known only at run time: the outline of "cat {}" is "cat \x00".

// The markers of an outline.
const (
	placeholderMarker  = "\x00" // a placeholder
	derivedValueMarker = "\x01" // text that a script may have derived from a value
	wordListMarker     = "\x02" // like derivedValueMarker, but the shell may split it into any number of words

	allMarkers = placeholderMarker + derivedValueMarker + wordListMarker
)

// withValueMarkers returns the word's text with each placeholder replaced by placeholderMarker. {#} and {%} are always
// numbers, so they become "1".
func (w templateWord) withValueMarkers() string {
	return w.replacePlaceholders(func(p placeholder) string {
		if p.isNumber() {
			return "1"
		}
		return placeholderMarker
	})
}

func containsValueMarker(outline string) bool { return strings.ContainsAny(outline, allMarkers) }

func isWordList(outline string) bool { return strings.Contains(outline, wordListMarker) }

// isLonePlaceholder reports whether code is one placeholder and nothing else, which means that the user wants the value
// to run.
func isLonePlaceholder(code []string) bool { return slices.Equal(code, []string{placeholderMarker}) }

// shellName returns a program's name without its folder and version.
func shellName(program string) string {
	return strings.TrimRight(strings.TrimSuffix(path.Base(program), "-static"), "0123456789.-")
}

// isShell reports whether a program is a shell that uses the syntax of sh.
func isShell(program string) bool {
	switch shellName(program) {
	case "sh", "ash", "dash", "bash", "rbash", "zsh", "ksh", "lksh", "mksh", "oksh", "pdksh", "posh", "yash", "hush":
		return true
	}
	return false
}

// neverExecutesArguments reports whether a program, such as echo or grep, is known never to run its arguments. A
// shell's name among those arguments is just text.
func neverExecutesArguments(program string) bool {
	return slices.Contains([]string{
		"echo", "printf", "grep", "egrep", "fgrep", "zgrep", "rg", "which", "ls", "cat", "cd", "cp", "mv", "mkdir", "tee",
	}, path.Base(program))
}

// parseShellOptions returns the letters of a shell's options, and the index of the first argument after them.
func parseShellOptions(args []string) (letters string, operand int) {
	for ; operand < len(args); operand++ {
		switch arg := args[operand]; {
		case arg == "-" || arg == "--":
			return letters, operand + 1
		case arg == "--rcfile" || arg == "--init-file" || arg == "--emulate":
			operand++
		case strings.HasPrefix(arg, "--"): // a long option without a value
		case arg == "-rcfile": // its c may or may not be the option -c, so leave the command to possibleScripts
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

// shellScriptArgIndex returns the index of the script in a command such as sh -c SCRIPT; 0 for other commands.
func shellScriptArgIndex(command []string) int {
	if isShell(command[0]) {
		if letters, at := parseShellOptions(command[1:]); strings.Contains(letters, "c") && at+1 < len(command) {
			return at + 1
		}
	}
	return 0
}

var (
	// ambiguousOptionPattern matches the options that take the next argument in some shells but not in others. For
	// example, bash reads -login as --login, whereas dash reads each letter as an option, including -o NAME.
	ambiguousOptionPattern = regexp.MustCompile(`^[-+](\w*[oO]|rcfile|init-file)`)
	scriptOptionPattern    = regexp.MustCompile(`^[-+]\w*c`)
)

// possibleScripts returns the arguments that a shell may run as a script although shellScriptArgIndex has found none.
// After an ambiguous option, these are all arguments that follow a -c.
func possibleScripts(args []string) []string {
	_, operand := parseShellOptions(args)
	scriptOption := slices.IndexFunc(args, scriptOptionPattern.MatchString)
	if scriptOption < 0 || !slices.ContainsFunc(args[:operand], ambiguousOptionPattern.MatchString) {
		return nil
	}

	scripts := args[scriptOption+1:]
	// A lone placeholder would be exempt from all checks, although it may be just an argument of a script file.
	if isLonePlaceholder(scripts) {
		return nil
	}
	return scripts
}

// executesStdinAsCode reports whether a command runs its standard input as shell code.
func executesStdinAsCode(command []string, isFirstWord bool) bool {
	switch name, args := path.Base(command[0]), command[1:]; {
	case isShell(name):
		letters, at := parseShellOptions(args)
		return !slices.Contains(args[:at], "--version") && (strings.Contains(letters, "s") || readsScriptFromPipe(args[at:]))
	case name == "ssh":
		return len(sshRemoteCommand(args)) == 0
	case name == "xargs": // with -I or -i, xargs inserts its input into a shell's script
		replaces := len(optionValue(args, "I", "--replace"))+len(optionValue(args, "i", "--replace")) > 0
		return replaces && slices.ContainsFunc(args, isShell)
	case isFirstWord && slices.Contains([]string{"su", "csh", "tcsh", "fish"}, name):
		return len(optionValue(args, "c", "--command")) == 0 && (name == "su" || readsScriptFromPipe(args))
	case isFirstWord:
		return name == "at" || name == "batch" || name == "parallel"
	}
	return false
}

// readsScriptFromPipe reports whether a shell with these operands reads its script from a pipe.
func readsScriptFromPipe(operands []string) bool {
	return len(operands) == 0 || path.Base(operands[0]) == "stdin" || path.Base(path.Dir(operands[0])) == "fd"
}

// argumentsParsedAsCode returns the arguments of a command that are parsed as shell code. Program names that are also
// common arguments, such as "watch", are recognized only as the first word.
func argumentsParsedAsCode(command []string, isFirstWord bool) []string {
	if at := shellScriptArgIndex(command); at > 0 {
		return command[at : at+1]
	}
	if isShell(command[0]) {
		return possibleScripts(command[1:])
	}

	switch args := command[1:]; path.Base(command[0]) {
	case "eval", "trap", "watch", "parallel": // sudo -s can run a builtin
		if isFirstWord {
			return args
		}
	case "ssh", "rsh":
		return sshRemoteCommand(args)
	case "sg", "tmux", "pdsh", "clush":
		return args
	case "su", "runuser", "script", "csh", "tcsh", "fish":
		return optionValue(args, "c", "--command")
	case "flock":
		if rest := argsAfterOptions(args, "wE", "--timeout", "--wait", "--conflict-exit-code"); len(rest) > 1 && isOption(rest[1]) {
			return rest[2:] // the option after the lock file must be -c, so the rest is code
		}
	case "env":
		rest := argsAfterOptions(args, "uCS", "--unset", "--chdir", "--split-string")
		code := optionValue(args[:len(args)-len(rest)], "S", "--split-string") // search only env's own options
		return slices.Concat(code, unsafeAssignments(rest))
	case "sudo":
		return unsafeAssignments(argsAfterOptions(args, wrapperValueOptions["sudo"]))
	case "docker", "podman":
		if slices.ContainsFunc(optionValue(args, "", "--entrypoint"), isShell) {
			return optionValue(args, "c", "--command")
		}
	case "sbatch":
		return optionValue(args, "", "--wrap")
	}
	return nil
}

// leadingAssignments returns the arguments of the form NAME=VALUE at the start of args.
func leadingAssignments(args []string) []string {
	if end := slices.IndexFunc(args, func(arg string) bool { return !strings.Contains(arg, "=") }); end >= 0 {
		return args[:end]
	}
	return args
}

// unsafeAssignments returns the leading assignments to variables that are code, such as BASH_ENV.
func unsafeAssignments(args []string) []string {
	return slices.DeleteFunc(slices.Clone(leadingAssignments(args)), func(arg string) bool {
		name, value, _ := strings.Cut(arg, "=")
		return isSafeEnvironmentVariable(name, value)
	})
}

func isOption(arg string) bool { return strings.HasPrefix(arg, "-") }

// argsAfterOptions returns the arguments after the leading options. To skip the options' values, it needs to know which
// options take a value: letters lists the short options, and long the long options.
func argsAfterOptions(args []string, letters string, long ...string) []string {
	for len(args) > 0 && isOption(args[0]) {
		// A short option takes the next argument only if its letter comes last, as in "-vp 22" but not "-p22".
		takesNext := strings.IndexAny(args[0], letters) == len(args[0])-1 || slices.Contains(long, args[0])
		args = args[1:]
		if takesNext && len(args) > 0 {
			args = args[1:]
		}
	}
	return args
}

// sshRemoteCommand returns the arguments of ssh that follow the host.
func sshRemoteCommand(args []string) []string {
	const optionsWithValue = "BbcDEeFIiJLlmOoPpQRSWw"
	rest := argsAfterOptions(args, optionsWithValue)
	return rest[min(1, len(rest)):]
}

// optionValue returns the value of the option with the given short or long name. The value may be in the same
// argument, as in --wrap=X, or in the next argument.
func optionValue(args []string, letter, long string) []string {
	for i, arg := range args {
		value, found := strings.CutPrefix(arg, long)
		isShortOption := isOption(arg) && !isOption(arg[1:])
		if letter != "" && isShortOption {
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

// shellCall is a shell in a command.
type shellCall struct {
	program     string
	isFirstWord bool
	script      *templateWord // the argument of -c; nil if the shell runs a file
}

// prepareShellScripts finds the shell scripts in the command, and prepares them to receive values. It treats every word
// as a possible program name, because there is no complete list of wrappers such as env, timeout and docker.
func (c *Command) prepareShellScripts() (err error) {
	var outlines []string
	for _, w := range c.executedWords {
		outlines = append(outlines, w.withValueMarkers())
	}

	for i := 0; i < len(outlines) && c.evaluatingProgram == "" && !neverExecutesArguments(outlines[0]); i++ {
		at := i + shellScriptArgIndex(outlines[i:]) // the script's index, or i if word i doesn't start a script
		losesValues := at > i && slices.ContainsFunc(outlines[:i], func(program string) bool {
			// Under these programs, values can't be passed to the script as parameters. xargs may append $0, which
			// must come before the values. systemd-run expands the script's variables itself.
			return isXargs(program) && at == len(outlines)-1 || path.Base(program) == "systemd-run"
		})
		// A script that consists of one placeholder is meant to run its value, so it is not rewritten.
		embedsValues := at != i && len(c.executedWords[at].placeholders) > 0 && outlines[at] != placeholderMarker
		if !embedsValues || losesValues {
			c.scanCommandForEvaluator(outlines[i:], i == 0)
			continue
		}

		c.executedWords[at], err = requoteScript(c.executedWords[at], outlines[i])
		if err != nil {
			return err
		}
		c.shells = append(c.shells, shellCall{outlines[i], i == 0, &c.executedWords[at]})
		i = at
	}
	return nil
}

// scanCommandForEvaluator records whether the first word of a command is a program that could run a value as code.
func (c *Command) scanCommandForEvaluator(command []string, isFirstWord bool) {
	switch code := argumentsParsedAsCode(command, isFirstWord); {
	case isLonePlaceholder(code):
	case slices.ContainsFunc(code, containsValueMarker):
		c.evaluatingProgram = command[0]
	case shellScriptArgIndex(command) > 0: // the script has no placeholder, but its arguments may have
		c.shells = append(c.shells, shellCall{command[0], isFirstWord, &templateWord{trailingText: code[0]}})
	case isShell(command[0]):
		c.shells = append(c.shells, shellCall{command[0], isFirstWord, nil})
	}
}
