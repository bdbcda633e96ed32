package placeholder

import (
	"path"
	"regexp"
	"slices"
	"strings"
)

// A value inside the program text of python -c, awk, perl -e or sed becomes part of that program. We can't tell which
// values are harmless in those languages, so this file only finds such placeholders, and the planner warns about them.

// interpreter describes how a program receives its program text on the command line.
type interpreter struct {
	names []string
	// textOption matches an option that is followed by program text, which its group captures if it is attached.
	textOption func() *regexp.Regexp
	// valueOptions lists the letters of the other options that take a value.
	valueOptions string
	// textIsOperand means that the first operand is the program text, unless an option has supplied the program.
	textIsOperand bool
	// safeExample passes a value, written as {}, as data.
	safeExample string
}

var interpreters = []interpreter{
	{[]string{"python", "pypy"}, lazyPattern(`(?s)^-[BEIOPSbqsu]*c(.*)`), "WX", false, `python3 -c 'import sys; print(sys.argv[1])' {}`},
	{[]string{"perl"}, lazyPattern(`(?s)^-[\dalnpstwW]*[eE](.*)`), "I", false, `perl -e 'print $ARGV[0]' -- {}`},
	{[]string{"awk", "gawk", "mawk", "nawk"}, lazyPattern(`(?s)^(?:-e|--source=?)(.*)`), "vFf", true, `awk -v x={} 'BEGIN { print x }'`},
	// Sed has no variables, so its example uses perl.
	{[]string{"sed", "gsed"}, lazyPattern(`(?s)^(?:-[nrEsuz]*e|--expression=?)(.*)`), "lf", true, `perl -spe 's/old/$x/' -- -x={}`},
}

// programTexts returns the arguments that the interpreter runs as code.
func (in interpreter) programTexts(args []string) (texts []string) {
	operandIsText := in.textIsOperand
	for ; len(args) > 0 && isOption(args[0]); args = args[1:] {
		option := args[0]
		found := in.textOption().FindStringSubmatch(option)
		if found != nil || strings.HasPrefix(option, "-f") || strings.HasPrefix(option, "--file") {
			operandIsText = false
		}

		switch {
		case found != nil && found[1] != "":
			texts = append(texts, found[1])
		case len(args) == 1:
		case found != nil:
			texts = append(texts, args[1])
			args = args[1:]
		case len(option) == len("-v") && strings.Contains(in.valueOptions, option[1:]):
			args = args[1:]
		}
	}
	if operandIsText && len(args) > 0 {
		texts = append(texts, args[0])
	}
	return texts
}

// EmbeddedPlaceholder is a placeholder inside the program text of an interpreter.
type EmbeddedPlaceholder struct {
	// Placeholder and Program are as the user wrote them.
	Placeholder, Program string
	// SafeExample is a command that passes the placeholder's value as data.
	SafeExample string
}

// FindPlaceholderInProgramText returns the first placeholder in a command line or a script that is part of the program
// text of python -c, awk, perl -e or sed. It returns nil if there is none. It ignores a placeholder that is an argument
// of its own, and those that are always numbers.
func (n ColumnNames) FindPlaceholderInProgramText(line string) *EmbeddedPlaceholder {
	for _, words := range listWords(line) {
		command := wordTexts(words)
		for i := 0; i < len(command) && !neverExecutesArguments(command[0]); i++ {
			found := n.findInProgramText(command[i:])
			if at := shellScriptArgIndex(command[i:]); at > 0 {
				i += at // skip the shell's options, or sh -o sh -c would visit the script twice
				found = n.FindPlaceholderInProgramText(command[i])
			}
			if found != nil {
				return found
			}
		}
	}
	return nil
}

// findInProgramText is like FindPlaceholderInProgramText, for an interpreter that is the first word of a command.
func (n ColumnNames) findInProgramText(command []string) *EmbeddedPlaceholder {
	name := strings.TrimRight(path.Base(command[0]), "0123456789.")
	i := slices.IndexFunc(interpreters, func(in interpreter) bool { return slices.Contains(in.names, name) })
	if i < 0 {
		return nil
	}
	for _, text := range interpreters[i].programTexts(command[1:]) {
		w := n.parseTemplate(text)
		for _, p := range w.placeholders {
			if !p.isNumber() && !w.isSinglePlaceholder() {
				return &EmbeddedPlaceholder{p.sourceText, command[0], strings.Replace(interpreters[i].safeExample, "{}", p.sourceText, 1)}
			}
		}
	}
	return nil
}
