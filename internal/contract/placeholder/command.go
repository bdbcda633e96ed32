package placeholder

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Command is a command line with placeholders.
type Command struct {
	// Out describes the command's {out}; nil if it has none.
	Out *Out

	// words is the command as it is run, with the quoting of its shell scripts adjusted. written is the command as
	// the user wrote it.
	words, written []word
	// isScript means that the user wrote only a shell script, and not the shell that runs it. The script is the
	// last word.
	isScript bool
	// parser names a program in the command that would parse the values as shell code, such as eval or ssh. It is
	// empty if there is no such program.
	parser string
	// shells lists the shells in the command that receive placeholder values as positional parameters.
	shells []string
	// usesArrays means that a script may put a value into an array or its index.
	usesArrays bool
}

// New is like Parse, for a program that gets its item as arguments. If no placeholder refers to the item, New
// appends {} to the command.
func New(argv []string, shell bool, names Names) (_ *Command, err error) {
	namesItem := func(text string) bool { return slices.ContainsFunc(names.parse(text).holes, hole.isOfItem) }
	argv = slices.Clone(argv)
	switch {
	case len(argv) == 0, slices.ContainsFunc(argv, namesItem):
	case shell:
		argv[len(argv)-1], err = withItem(argv[len(argv)-1])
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
func Parse(argv []string, shell bool, names Names) (_ *Command, err error) {
	if len(argv) == 0 {
		return nil, errors.New("is empty")
	}
	c := &Command{isScript: shell}
	for _, text := range argv {
		c.words = append(c.words, names.parse(text))
	}
	if c.words[0].rest != argv[0] || shell && c.words[len(argv)-1].isAlone() {
		return nil, ErrFirstWord
	}
	c.Out, err = takeOut(c.words)
	if err != nil {
		return nil, err
	}
	c.written = slices.Clone(c.words)
	return c, c.findScripts()
}

// ErrFirstWord is the error for a command whose program would depend on a value.
var ErrFirstWord error = &Mistake{"has a placeholder in its first word", "name the program, as in sh -c {} for values that are commands"}

// Uses reports whether the command has a placeholder for the column with this index.
func (c *Command) Uses(column int) bool {
	return slices.ContainsFunc(c.words, func(w word) bool {
		return slices.ContainsFunc(w.holes, func(h hole) bool { return h.column == column })
	})
}

// UsesWhole reports whether the command has {} or one of its parts, such as {/} and {stem}.
func (c *Command) UsesWhole() bool { return c.Uses(whole) || c.UsesFileName() }

// UsesFileName reports whether the command has {name}, {stem}, {ext} or {dir}.
func (c *Command) UsesFileName() bool { return c.Uses(ofFile) }

// UsesSlot reports whether the command has {%}.
func (c *Command) UsesSlot() bool { return c.Uses(slot) }

// Argv returns the program and its arguments for one invocation. It fails only if a value is unacceptable.
func (c *Command) Argv(v Values) (argv []string, err error) {
	if err := c.check(v); err != nil {
		return nil, err
	}
	// Build argv from the end, because a script's values are inserted among the arguments that follow the script.
	for _, w := range slices.Backward(c.words) {
		if w.shell != "" {
			argv = w.scriptArgv(v, argv)
		} else {
			argv = append(w.arguments(v), argv...)
		}
	}
	return argv, nil
}

// arguments returns the arguments for a word that is not a script.
func (w word) arguments(v Values) []string {
	if w.isAlone() {
		return w.holes[0].values(v)
	}
	return []string{w.fill(func(h hole) string { return strings.Join(h.values(v), " ") })}
}

// isAlone reports whether a word is one placeholder and nothing else.
func (w word) isAlone() bool { return len(w.holes) == 1 && w.holes[0].before+w.rest == "" }

// Describe returns the values of one invocation, for messages.
func (v Values) Describe() string {
	texts := slices.Clone(v.Whole)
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
func (w word) scriptArgv(v Values, own []string) []string {
	var values []string
	var prologue strings.Builder
	script := w.fill(func(h hole) string {
		var references []string
		for _, value := range h.values(v) {
			values = append(values, "_"+value)
			name := "_millrace" + strconv.Itoa(len(values))
			fmt.Fprintf(&prologue, "%s=${%d#_}; ", name, len(values))
			if h.integer {
				references = append(references, "${"+name+"}")
			} else {
				references = append(references, "${"+name+`+"${`+name+`}"}`)
			}
		}
		return strings.Join(references, " ")
	})
	name := w.shell
	// The user's first argument is $0, unless it is the semicolon that ends find's -exec.
	if len(own) > 0 && own[0] != ";" {
		name = own[0]
		own = own[1:]
	}
	fmt.Fprintf(&prologue, "shift %d; ", len(values))
	return slices.Concat([]string{prologue.String() + script, name}, values, own)
}

// Mistake is the error for a placeholder that is used incorrectly.
type Mistake struct {
	// Problem describes the mistake in the command. Advice says what to write instead.
	Problem, Advice string
}

// Error returns the problem and the advice.
func (m *Mistake) Error() string { return m.Problem + ": " + m.Advice }
