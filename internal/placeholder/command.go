package placeholder

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Shell runs the commands that ask for a shell.
const Shell = "/bin/sh"

// Command is a command line with placeholders.
type Command struct {
	words []word
	shell bool // the only word is a script
}

// New parses a program and its arguments. With shell, the last of argv is a script for Shell. A command
// without placeholders gets {} at its end. The error continues a sentence about the command.
func New(argv []string, shell bool, names Names) (*Command, error) {
	if len(argv) == 0 {
		return nil, errors.New("is empty")
	}
	if shell {
		return newScript(argv[len(argv)-1], names)
	}
	c := &Command{}
	for _, text := range argv {
		c.words = append(c.words, names.parse(text))
	}
	if c.words[0].rest != argv[0] {
		return nil, ErrFirstWord
	}
	if !slices.ContainsFunc(c.words, func(w word) bool { return len(w.holes) > 0 }) {
		c.words = append(c.words, names.parse("{}"))
	}
	return c, nil
}

// ErrFirstWord is the error for a command whose program would depend on a value.
var ErrFirstWord = errors.New("has a placeholder in its first word: name the program, as in sh -c {} for values that are commands")

// Uses reports whether a placeholder refers to a column by its name or number.
func (c *Command) Uses(column int) bool {
	return slices.ContainsFunc(c.words, func(w word) bool {
		return slices.ContainsFunc(w.holes, func(h hole) bool { return h.column == column })
	})
}

// Argv returns the program and its arguments for one run. The error is the fault of a value.
func (c *Command) Argv(v Values) (argv []string, err error) {
	if c.shell {
		argv, err = c.shellArgv(v)
	} else {
		argv = c.plainArgv(v)
	}
	if slices.ContainsFunc(argv, func(arg string) bool { return strings.ContainsRune(arg, 0) }) {
		return nil, errors.New("a value has a NUL byte, which no argument can hold")
	}
	return argv, err
}

func (c *Command) plainArgv(v Values) (argv []string) {
	for _, w := range c.words {
		if alone := len(w.holes) == 1 && w.holes[0].before+w.rest == ""; alone {
			argv = append(argv, w.holes[0].values(v)...)
			continue
		}
		argv = append(argv, w.fill(func(h hole) string { return strings.Join(h.values(v), " ") }))
	}
	return argv
}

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

var integer = regexp.MustCompile(`^[-+]?[0-9]+$`)

// shellArgv passes the values as positional parameters. The script first moves them to variables, because
// its functions have their own parameters. ${v+"$v"} is one word both inside and outside double quotes.
func (c *Command) shellArgv(v Values) (argv []string, err error) {
	var values []string
	var prologue strings.Builder
	script := c.words[0].fill(func(h hole) string {
		var references []string
		for _, value := range h.values(v) {
			values = append(values, value)
			name := "_millrace" + strconv.Itoa(len(values))
			fmt.Fprintf(&prologue, "%s=${%d}; ", name, len(values))
			if !h.integer {
				references = append(references, "${"+name+`+"$`+name+`"}`)
				continue
			}
			if references = append(references, "${"+name+"}"); !integer.MatchString(value) {
				err = fmt.Errorf("%s inside $((…)) needs an integer, and not %.100q", h.text, value)
			}
		}
		return strings.Join(references, " ")
	})
	return append([]string{Shell, "-c", prologue.String() + "set --; " + script, Shell}, values...), err
}
