package placeholder

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// A command is parsed once, and then expanded for each item. Outside a shell script, values simply become arguments.
// Inside a script, a value must never become part of the text, where the shell would parse it. It is passed as a
// positional parameter instead, so that `sh -c 'wc {}'` runs as:
//
//	sh -c '_millrace1=${1#_}; shift 1; wc ${_millrace1+"${_millrace1}"}' sh _VALUE
//
// That is enough only if the script uses syntax that is known to be safe. Otherwise, and for programs such as ssh,
// checkInjectionSafety refuses the values that could be code.

// Command is a command line with placeholders.
type Command struct {
	// OutputTarget describes the command's {out}; nil if it has none.
	OutputTarget *OutputTarget

	// executedWords is the command as it is run, with the quoting of its shell scripts adjusted. originalWords is the
	// command as the user wrote it.
	executedWords, originalWords []templateWord
	// isBareShellScript means that the user wrote only a shell script, and not the shell that runs it. The script is the
	// last word.
	isBareShellScript bool
	// evaluatingProgram names a program in the command that would parse the values as shell code, such as eval or ssh.
	// It is empty if there is no such program.
	evaluatingProgram string
	// shells lists the shells in the command, any of which may receive values.
	shells []shellCall
	// embeddedPlaceholders returns the placeholders inside the program text of an interpreter such as sed.
	embeddedPlaceholders func() []embeddedPlaceholder
}

// ParseWithImplicitItem is like Parse, for a program that gets its item as arguments. If no placeholder refers to the
// item, it appends {} to the command.
func ParseWithImplicitItem(argv []string, shell bool, names ColumnNames) (_ *Command, err error) {
	namesItem := func(text string) bool {
		return slices.ContainsFunc(names.parseTemplate(text).placeholders, placeholder.refersToItem)
	}

	argv = slices.Clone(argv)
	switch {
	case len(argv) == 0, slices.ContainsFunc(argv, namesItem): // nothing to append
	case shell:
		argv[len(argv)-1], err = appendItemPlaceholder(argv[len(argv)-1])
		if err != nil {
			return nil, err
		}
	default:
		argv = append(argv, "{}")
	}
	return Parse(argv, shell, names)
}

// Parse parses a program and its arguments. If shell is true, the last argument is a script. The error's text is a
// sentence without its subject, such as "has a placeholder in its first word".
func Parse(argv []string, shell bool, names ColumnNames) (_ *Command, err error) {
	if len(argv) == 0 {
		return nil, errors.New("is empty")
	}

	c := &Command{isBareShellScript: shell}
	for _, text := range argv {
		c.executedWords = append(c.executedWords, names.parseTemplate(text))
	}

	programHasPlaceholder := c.executedWords[0].trailingText != argv[0]
	scriptIsPlaceholder := shell && c.executedWords[len(argv)-1].isSinglePlaceholder()
	if programHasPlaceholder || scriptIsPlaceholder {
		return nil, ErrPlaceholderAsProgram
	}
	// prepareShellScripts would mistake this script for an option, and leave its values unquoted.
	if script := argv[len(argv)-1]; shell && strings.IndexAny(script, "-+") == 0 {
		return nil, &UsageError{"begins with " + script[:1] + ", which the shell would read as an option", "begin with the program's name"}
	}

	c.OutputTarget, err = extractOutputTarget(c.executedWords)
	if err != nil {
		return nil, err
	}

	// Keep a copy for display, because prepareShellScripts changes the quoting.
	c.originalWords = slices.Clone(c.executedWords)
	c.embeddedPlaceholders = sync.OnceValue(func() []embeddedPlaceholder { return findEmbeddedPlaceholders(c.originalWords) })
	return c, c.prepareShellScripts()
}

// ErrPlaceholderAsProgram is the error for a command whose program would depend on a value.
var ErrPlaceholderAsProgram error = &UsageError{"has a placeholder in its first word",
	"name the program, as in sh -c {} for values that are commands"}

// UsesColumn reports whether the command has a placeholder for the column with this index.
func (c *Command) UsesColumn(column int) bool {
	return slices.ContainsFunc(c.executedWords, func(w templateWord) bool {
		return slices.ContainsFunc(w.placeholders, func(p placeholder) bool { return p.columnIndex == column })
	})
}

// UsesWholeItem reports whether the command has {} or one of its parts, such as {/} and {stem}.
func (c *Command) UsesWholeItem() bool { return c.UsesColumn(wholeItemColumn) || c.UsesFileName() }

// UsesFileName reports whether the command has {name}, {stem}, {ext} or {dir}.
func (c *Command) UsesFileName() bool { return c.UsesColumn(fileNamePartColumn) }

// UsesSlotNumber reports whether the command has {%}.
func (c *Command) UsesSlotNumber() bool { return c.UsesColumn(slotNumberColumn) }

// Argv returns the program and its arguments for one invocation. It fails only if a value is unacceptable.
func (c *Command) Argv(v Values) (argv []string, err error) {
	if err := c.checkInjectionSafety(v); err != nil {
		return nil, err
	}

	// Build argv from the end, because a script's values are inserted among the arguments that follow the script.
	for _, w := range slices.Backward(c.executedWords) {
		if w.scriptShell != "" {
			argv = w.scriptArgv(v, argv)
		} else {
			argv = append(w.expandToArguments(v), argv...)
		}
	}
	return argv, nil
}

// expandToArguments returns the arguments for a word that is not a script.
func (w templateWord) expandToArguments(v Values) []string {
	if w.isSinglePlaceholder() {
		return w.placeholders[0].argumentValues(v)
	}
	return []string{w.replacePlaceholders(func(p placeholder) string { return strings.Join(p.argumentValues(v), " ") })}
}

// isSinglePlaceholder reports whether a word is one placeholder and nothing else.
func (w templateWord) isSinglePlaceholder() bool {
	return len(w.placeholders) == 1 && w.placeholders[0].precedingText+w.trailingText == ""
}

// FormatItem returns the values of one invocation, for messages.
func (v Values) FormatItem() string {
	texts := slices.Clone(v.WholeItem)
	for i, text := range texts {
		if text == "" || len(texts) > 1 && strings.Contains(text, " ") {
			texts[i] = strconv.Quote(text)
		}
	}
	return strings.Join(texts, " ")
}

// scriptArgv returns a script followed by its arguments: $0, the placeholder values, and the remaining arguments
// that the user gave the script.
//
// The script first copies the values to variables, because $1 means something else inside a shell function.
// Each placeholder becomes ${v+"${v}"}, which is one word both inside and outside double quotes. Without the
// inner braces, the login shell of sudo -i would expand the variable to nothing.
//
// Each value is prefixed with an underscore, so that a program that starts the shell, such as find, can't
// mistake the value for its own syntax.
func (w templateWord) scriptArgv(v Values, userArgs []string) []string {
	var values []string
	var prologue strings.Builder
	script := w.replacePlaceholders(func(p placeholder) string {
		var references []string
		for _, value := range p.argumentValues(v) {
			values = append(values, "_"+value)
			name := "_millrace" + strconv.Itoa(len(values))
			fmt.Fprintf(&prologue, "%s=${%d#_}; ", name, len(values))
			if p.requiresInteger {
				references = append(references, "${"+name+"}")
			} else {
				references = append(references, "${"+name+`+"${`+name+`}"}`)
			}
		}
		return strings.Join(references, " ")
	})

	name := w.scriptShell
	// The user's first argument is $0, unless it is the semicolon that ends find's -exec.
	if len(userArgs) > 0 && userArgs[0] != ";" {
		name = userArgs[0]
		userArgs = userArgs[1:]
	}
	fmt.Fprintf(&prologue, "shift %d; ", len(values))
	return slices.Concat([]string{prologue.String() + script, name}, values, userArgs)
}

// UsageError is the error for a placeholder that is used incorrectly.
type UsageError struct {
	// Problem describes the mistake in the command. Advice says what to write instead.
	Problem, Advice string
}

// Error returns the problem and the advice.
func (e *UsageError) Error() string { return e.Problem + ": " + e.Advice }
