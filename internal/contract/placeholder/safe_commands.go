package placeholder

import (
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// This file has the rules for the simple commands and the variables of a script. A command's name must be literal. An
// external program is then safe unless nested_shells.go knows that it parses its arguments again, whereas a builtin is
// safe only in the forms that isSafeCommand lists. Commands are given as outlines, which nested_shells.go explains.

var (
	// shellBuiltins lists the builtins of dash, ash and bash. It tells them from external programs.
	shellBuiltins = strings.Fields(`. : [ [[ alias bg bind break builtin caller cd chdir command compgen complete compopt continue coproc
		declare dirs disown echo enable eval exec exit export false fc fg getopts hash help history jobs kill let local logout mapfile popd
		printf pushd pwd read readarray readonly return set shift shopt source suspend test times trap true type typeset ulimit umask
		unalias unset wait`)
	// kshAndZshBuiltins lists the builtins, keywords and predefined aliases that ksh and zsh add.
	kshAndZshBuiltins = strings.Fields(`- autoload bindkey bye compadd comparguments compcall compctl compdescribe compfiles compgroups
		compound compquote compset comptags comptry compvalues disable echotc echoti emulate end enum float foreach functions getln global
		hist integer limit login nameref namespace nocorrect noglob print private pushln r redirect rehash repeat run-help sched
		setopt stop ttyctl unfunction unhash unlimit unsetopt vared whence where which-command zcompile zformat zle zmodload zparseopts
		zregexparse zstyle`)

	declarationBuiltins = []string{"export", "local", "readonly", "declare", "typeset"}

	unaryTestOperators   = strings.Fields("-n -z -e -f -d -s -r -w -x -L -h -p -S -b -c -g -u -k -O -G -N")
	binaryTestOperators  = strings.Fields("= == != < > -nt -ot -ef")
	numericTestOperators = strings.Fields("-eq -ne -lt -le -gt -ge")
)

func lazyPattern(pattern string) func() *regexp.Regexp {
	return sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(pattern) })
}

var (
	variableNamePattern = lazyPattern(`^[A-Za-z_]\w*$`)
	// codeVariablePattern matches the variables whose content some shell evaluates, for example as a prompt, or that change
	// how it reads a script.
	codeVariablePattern = lazyPattern(`^((BASH|COMP_|ZSH|ZLE_|KSH|READLINE_|_millrace)\w*|R?(PS|PROMPT)\d|[RS]?PROMPT|RPS|` +
		`PROMPT_COMMAND|SHELLOPTS|POSIXLY_CORRECT|MAILPATH|(READ)?NULLCMD|STTY|ARGV0|FCEDIT|HIST(FILE|EDIT|CHARS))$`)
	// arithmeticVariablePattern matches the variables that a shell with arrays evaluates as arithmetic or as an array. Even
	// a literal is unsafe there, because RANDOM=x evaluates the variable x.
	arithmeticVariablePattern = lazyPattern(`^(TRY_BLOCK_\w+|HIST(CMD|SIZE|FILESIZE)|MAILCHECK|S?RANDOM|SECONDS|` +
		`EPOCH(SECONDS|REALTIME)|OPTIND|LINENO|SHLVL|TMOUT|COLUMNS|LINES|PPID|PGRP|E?[UG]ID|USER_ID|ARGC|ERRNO|BAUD|JOBMAX|PERIOD|` +
		`FUNC(NAME|NEST)|KEYTIMEOUT|LISTMAX|LOGCHECK|SAVEHIST|TTYIDLE|REPORT(TIME|MEMORY)|DIRSTACK(SIZE)?|GROUPS|PIPESTATUS)$`)
	// zshVariablePattern matches the special variables of zsh that have lowercase names.
	zshVariablePattern = lazyPattern(`^((|f|cd|mail|man|module_)path|argv|prompt|psvar|histchars|(pipe)?status|options|commands|` +
		`(dis_)?(functions\w*|[gs]?aliases|builtins|reswords)|nameddirs|dirstack|signals|watch|\w+_functions|zsh_\w+)$`)
	// programVariablePattern matches the variables that select the code that a later command runs. They may be set to
	// literal text.
	programVariablePattern = lazyPattern(`^(IFS|SHELL|ZDOTDIR|(|F|CD|MODULE_|GCONV_|PYTHON|CLASS|NODE_)PATH|(LD|DYLD)_\w+|` +
		`PYTHON(HOME|STARTUP|WARNINGS)|PERL5\w+|RUBY(OPT|LIB)|\w+_(OPTIONS|COMMAND)|\w*(PAGER|EDITOR)|VISUAL|LESS(OPEN|CLOSE))$`)

	// variableProgramPattern matches the outline of a program's name that a variable such as HOME could turn into eval or sh.
	// It admits $HOME as a folder.
	variableProgramPattern = lazyPattern(`^~$|/_millrace_(\w*PATH|HOME([^/]|$))`)

	// shoptArgumentPattern omits the options that change how bash parses a script, such as extglob and expand_aliases.
	shoptArgumentPattern = lazyPattern(`^(-[suq]|(null|fail|dot|nocase)glob|globstar|nocasematch|inherit_errexit|lastpipe)$`)

	setOptionPattern = lazyPattern(`^([-+][aCefnuvxE]*o?|pipefail|errexit|nounset|xtrace|noglob|noclobber|allexport)$`)
	// textFormatPattern matches a format of printf that treats all arguments as text. numberFormatPattern also admits
	// numbers, but not %n, which assigns to a variable.
	textFormatPattern   = lazyPattern(`^([^%\\]|\\[nrt\\]|\\0$|%%|%-?\d*(\.\d+)?[sbq])*$`)
	numberFormatPattern = lazyPattern(`^([^%]|%%|%[-+ #'\d.*]*[sbqcdiouxXeEfgG])*$`)
)

// isOrdinaryVariable reports whether a variable can hold any text without an effect on what the script runs.
func (c scriptChecker) isOrdinaryVariable(name string) bool {
	return c.isSafeAssignment(name, derivedValueMarker)
}

func (c scriptChecker) isSafeAssignment(name, value string) bool {
	isZshVariable := c.shell.evaluatesNumbers && zshVariablePattern().MatchString(name)
	isArithmetic := c.shell.hasArrays && arithmeticVariablePattern().MatchString(name)
	return !isZshVariable && !isArithmetic && isSafeEnvironmentVariable(name, value)
}

func isSafeEnvironmentVariable(name, value string) bool {
	switch name {
	case "HOME": // it may be part of a program's name
		return !strings.ContainsFunc(value, needsShellQuoting)
	case "ENV": // an interactive shell expands it, and runs the file that it names
		return !strings.ContainsFunc(value, needsShellQuoting) && !strings.Contains(value, "/")
	}
	selectsCode := programVariablePattern().MatchString(name) && containsValueMarker(value)
	return variableNamePattern().MatchString(name) && !codeVariablePattern().MatchString(name) && !selectsCode
}

// isSafeCommand reports whether a simple command, which may be empty, is safe.
func (c scriptChecker) isSafeCommand(command []string) bool {
	if len(command) == 0 {
		return true
	}

	name, args := command[0], command[1:]
	switch name {
	case ":", "true", "false", "echo", "cd", "pwd", "type", "umask":
		return true
	case "exit", "return", "shift", "break", "continue", "ulimit", "kill":
		return !c.shell.evaluatesNumbers || all(args, integerPattern.MatchString)
	case "wait": // wait -p assigns to a variable
		return !c.shell.hasArrays || all(args, integerPattern.MatchString)
	case "set":
		if end := slices.Index(args, "--"); end >= 0 {
			args = args[:end]
		}
		return all(args, setOptionPattern().MatchString)
	case "shopt":
		return all(args, shoptArgumentPattern().MatchString)
	case "read", "unset":
		if delimiter := slices.Index(args, "-d"); delimiter >= 0 && delimiter+1 < len(args) && !isWordList(args[delimiter+1]) {
			args = slices.Concat(args[:delimiter], args[delimiter+2:])
		}
		return all(args, func(arg string) bool { return arg == "-r" || c.isOrdinaryVariable(arg) })
	case "export", "local", "readonly": // older shells split x=$y into words here
		return all(args, func(arg string) bool {
			variable, value, _ := strings.Cut(arg, "=")
			return !isWordList(arg) && c.isSafeAssignment(variable, value)
		})
	case "printf":
		return c.isSafePrintf(args)
	case "test":
		return c.isSafeTest(args)
	case "[":
		return len(args) > 0 && args[len(args)-1] == "]" && c.isSafeTest(args[:len(args)-1])
	case "command", "exec":
		if len(args) > 0 && isOption(args[0]) {
			return name == "command" && args[0] == "-v"
		}
		return c.isSafeCommand(args)
	case "trap": // any argument may be the code, and a signal's name passes as a program's name
		return all(args, func(arg string) bool { return arg == "-" || arg == "--" || c.isSafeCode(arg, c.shell) })
	case "eval":
		return isLonePlaceholder(args)
	}

	isBuiltin := slices.Contains(shellBuiltins, name) || c.shell.evaluatesNumbers && slices.Contains(kshAndZshBuiltins, name)
	isSpecial := strings.IndexAny(name, "=%-") == 0 // zsh's =program, a job, or an option of a keyword, as in time -- eval
	return !isBuiltin && !isSpecial && isLiteralProgram(name) && c.isSafeProgram(command)
}

func isLiteralProgram(name string) bool {
	return !containsValueMarker(name) && !variableProgramPattern().MatchString(name)
}

func all(args []string, accept func(string) bool) bool {
	return !slices.ContainsFunc(args, func(arg string) bool { return !accept(arg) })
}

func (c scriptChecker) isSafePrintf(args []string) bool {
	if len(args) > 0 && args[0] == "--" {
		args = args[1:]
	} else if len(args) > 0 && isOption(args[0]) { // printf -v assigns to a variable
		return false
	}

	switch {
	case len(args) == 0, !c.shell.hasArrays:
		return true
	case containsValueMarker(args[0]):
		return false
	case c.shell.evaluatesNumbers:
		return textFormatPattern().MatchString(args[0])
	}
	return numberFormatPattern().MatchString(args[0])
}

// isSafeTest reports whether the arguments of test have literal operators from our lists. Otherwise a value could
// supply the operator -v, which evaluates the index in its operand.
func (c scriptChecker) isSafeTest(args []string) bool {
	if !c.shell.hasArrays {
		return true
	}
	if slices.ContainsFunc(args, isWordList) {
		return false
	}

	for {
		for len(args) > 1 && args[0] == "!" {
			args = args[1:]
		}
		switch {
		case len(args) >= 3 && slices.Contains(binaryTestOperators, args[1]):
			args = args[3:]
		case len(args) >= 3 && slices.Contains(numericTestOperators, args[1]):
			if c.shell.evaluatesNumbers && !all([]string{args[0], args[2]}, integerPattern.MatchString) {
				return false
			}
			args = args[3:]
		case len(args) >= 2 && slices.Contains(unaryTestOperators, args[0]):
			args = args[2:]
		default:
			return len(args) <= 1
		}

		if len(args) == 0 {
			return true
		}
		if args[0] != "-a" && args[0] != "-o" || c.shell.evaluatesNumbers {
			return false
		}
		args = args[1:]
	}
}

// isSafeCode checks an argument that a shell runs as a script. It may not contain {}, which find -exec would replace
// with a file's name.
func (c scriptChecker) isSafeCode(code string, shell shellTraits) bool {
	if containsValueMarker(code) || strings.Contains(code, "{}") {
		return false
	}
	c.findings.checkScript(code, shell)
	return c.findings.unsafeConstruct == ""
}

// isSafeProgram reports whether a call of a program or a function is safe. Like prepareShellScripts, it treats every
// word as a possible program name.
func (c scriptChecker) isSafeProgram(command []string) bool {
	if c.shell.hasArrays && os.Getenv("BASH_FUNC_"+command[0]+"%%") != "" { // a function from export -f
		c.findings.runsUncheckedCode = true
	}
	if neverExecutesArguments(command[0]) {
		return true
	}

	startsProgram := 0 // the index of the word that is known to name a program
	for i, word := range command {
		isProgram := i == startsProgram
		if isProgram && !isLiteralProgram(word) || executesStdinAsCode(command[i:], isProgram) {
			return false
		}
		if at := wrappedProgramIndex(command[i:]); isProgram && at > 0 {
			startsProgram = i + at
			inputNamesProgram := startsProgram == len(command) && slices.ContainsFunc(command[:i], isXargs) // as in xargs env
			if inputNamesProgram || slices.ContainsFunc(command[i:startsProgram], isWordList) {
				return false
			}
		}

		switch code := argumentsParsedAsCode(command[i:], isProgram); {
		case isLonePlaceholder(code):
		case shellScriptArgIndex(command[i:]) > 0:
			if !c.isSafeCode(code[0], traitsOfShell(word)) {
				return false
			}
		case isShell(word) && len(code) == 0:
			c.findings.runsUncheckedCode = c.findings.runsUncheckedCode || traitsOfShell(word).hasArrays
			if isProgram && mayReceiveOptions(command[i+1:]) {
				return false
			}
		case len(code) > 0 && !c.isSafeCode(strings.Join(code, " "), traitsOfShell("")): // we don't know which shell runs it
			return false
		}
	}
	return true
}

func isXargs(program string) bool { return path.Base(program) == "xargs" }

// mayReceiveOptions reports whether values could supply the option -c and its script to a shell with these arguments.
func mayReceiveOptions(args []string) bool {
	_, operand := parseShellOptions(args)
	if slices.ContainsFunc(args[:operand], containsValueMarker) {
		return true
	}
	return operand < len(args) && strings.IndexAny(args[operand], allMarkers) == 0 && !isLonePlaceholder(args[operand:])
}

// wrapperValueOptions lists common programs that run another program, each with its short options that take a value.
var wrapperValueOptions = map[string]string{
	"env": "uCS", "timeout": "sk", "nice": "n", "ionice": "cn", "nohup": "", "setsid": "", "stdbuf": "ioe", "time": "fo",
	"sudo": "ugCDhpRTU", "doas": "uC", "xargs": "adEILnPs", "busybox": "", "flock": "wE", "chroot": "", "taskset": "",
}

// wrappedProgramIndex returns the index of the program that a command such as timeout 5 PROGRAM runs; 0 for other
// commands.
func wrappedProgramIndex(command []string) int {
	name := path.Base(command[0])
	letters, isWrapper := wrapperValueOptions[name]
	if !isWrapper {
		return 0
	}

	rest := argsAfterOptions(command[1:], letters)
	if slices.Contains([]string{"timeout", "flock", "chroot", "taskset"}, name) { // these have an operand of their own
		rest = rest[min(1, len(rest)):]
	}
	return len(command) - len(rest) + len(leadingAssignments(rest))
}
