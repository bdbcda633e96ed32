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

	// words is the command as it is run. written is the same command with its scripts' original quoting.
	words, written []word
	// isScript means that the user wrote only the script, which is the last word.
	isScript bool
	// parser is a program that parses values as shell code, such as eval or ssh. It is empty if there is none.
	parser string
	// shells lists the shells that get values as parameters.
	shells []string
	// usesArrays means that a script may put a value into an array or its index.
	usesArrays bool
}

// New is like Parse, for a program that gets its item as arguments. If no placeholder refers to the item, New
// appends {} to the command.
func New(argv []string, shell bool, names Names) (_ *Command, err error) {
	namesItem := func(text string) bool { return slices.ContainsFunc(names.parse(text).holes, hole.isOfItem) }
	switch argv = slices.Clone(argv); {
	case len(argv) == 0, slices.ContainsFunc(argv, namesItem):
	case shell:
		if argv[len(argv)-1], err = withItem(argv[len(argv)-1]); err != nil {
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
	if c.Out, err = takeOut(c.words); err != nil {
		return nil, err
	}
	c.written = slices.Clone(c.words)
	return c, c.findScripts()
}

// ErrFirstWord is the error for a command whose program would depend on a value.
var ErrFirstWord error = &Mistake{"has a placeholder in its first word", "name the program, as in sh -c {} for values that are commands"}

// Uses reports whether a placeholder refers to a column by its name or number.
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

// Argv returns the program and its arguments for one run. It fails only if a value is unacceptable.
func (c *Command) Argv(v Values) (argv []string, err error) {
	if err := c.check(v); err != nil {
		return nil, err
	}
	for _, w := range slices.Backward(c.words) { // backward, because a script's values go among the words after it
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

// Describe returns the values of one run, for messages.
func (v Values) Describe() string {
	texts := slices.Clone(v.Whole)
	for i, text := range texts {
		if text == "" || len(texts) > 1 && strings.Contains(text, " ") {
			texts[i] = strconv.Quote(text)
		}
	}
	return strings.Join(texts, " ")
}

// scriptArgv returns a script and its arguments: $0, the values, and the rest of its own arguments.
//
// The script first moves the values to variables, because shell functions have their own parameters.
// ${v+"${v}"} is one word both inside and outside double quotes. Without the inner braces, the login shell
// of sudo -i would expand the variable to nothing. Each value is prefixed with an underscore, so that
// a program that starts the shell, such as find, can't mistake the value for its own syntax.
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
	if len(own) > 0 && own[0] != ";" { // a semicolon ends find's -exec
		name, own = own[0], own[1:]
	}
	fmt.Fprintf(&prologue, "shift %d; ", len(values))
	return slices.Concat([]string{prologue.String() + script, name}, values, own)
}

// Mistake is a misplaced placeholder.
type Mistake struct {
	// Problem describes the mistake in the command. Advice says what to write instead.
	Problem, Advice string
}

// Error returns the problem and the advice.
func (m *Mistake) Error() string { return m.Problem + ": " + m.Advice }
