package placeholder

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode"
)

// expansion is a pattern for the syntax with which a shell can start a command inside a word.
const expansion = "(`|\\$[^\\d ]|[<>]\\()"

var (
	integer = regexp.MustCompile(`^[-+]?[0-9]+$`)
	// codeInIndex matches a command inside an array index, as in x[$(…)]. Bash, ksh and zsh run that command
	// wherever they expect a number or a variable's name.
	codeInIndex = regexp.MustCompile(`(?s)(^|[^\s:,\[])\[.*` + expansion + `.*\]`)
	// codeInArray matches a command inside an array literal, as in ($(…)). Bash's declare and local would run that
	// command.
	codeInArray = regexp.MustCompile(`(?s)^(\w+\+?=)?\(.*` + expansion + `.*\)$`)
	// arraySyntax matches a script that may put a value into an array or an array index. It is applied to the
	// script's outline (see inner.go).
	arraySyntax = regexp.MustCompile(`\w\[[^\]]*[$` + valueMark + `]|\w=["']?\(`)
	anyCode     = regexp.MustCompile(expansion)
)

// check returns an error if a value can't be passed to the command safely.
func (c *Command) check(v Values) error {
	var joined strings.Builder // the values are also checked together, because a script may concatenate them
	isArray := false
	for _, w := range c.words {
		for _, h := range w.holes {
			for _, value := range h.values(v) {
				if err := c.checkValue(h, value); err != nil {
					return err
				}
				joined.WriteString(value)
				isArray = isArray || codeInArray.MatchString(value)
			}
		}
	}
	if len(c.shells) == 0 || !anyCode.MatchString(joined.String()) {
		return nil
	}
	if (isArray || c.usesArrays || codeInIndex.MatchString(joined.String())) && slices.ContainsFunc(c.shells, hasArrays) {
		return fmt.Errorf("the shell could run %.100q as code, as bash does in arithmetic: use dash -c, or no shell", v.Describe())
	}
	return nil
}

func (c *Command) checkValue(h hole, value string) error {
	switch {
	case strings.ContainsRune(value, 0):
		return errors.New("a value has a NUL byte, which no argument can hold")
	case h.integer && !integer.MatchString(value):
		return fmt.Errorf("%s inside $((…)) needs an integer, and not %.100q", h.text, value)
	case c.parser != "" && strings.ContainsFunc(value, isSyntax):
		return fmt.Errorf(`%s could run %.100q as code, so a value may have only letters, digits and %s there: `+
			`pass it on standard input, or to a local shell as in sh -c 'cat "$1"' sh {}`, c.parser, value, plainPunctuation)
	}
	return nil
}

// plainPunctuation lists the punctuation that a shell treats the same with and without quotes.
const plainPunctuation = "_./:=,@%+-"

func isSyntax(c rune) bool {
	return !unicode.In(c, unicode.Letter, unicode.Mark, unicode.Digit) && !strings.ContainsRune(plainPunctuation, c)
}

// hasArrays reports whether the named shell on this machine may support arrays. It follows symbolic links, because
// on many systems sh is bash.
func hasArrays(shell string) bool {
	if found, err := exec.LookPath(shell); err == nil {
		shell, _ = filepath.EvalSymlinks(found)
	}
	return !slices.Contains([]string{"dash", "ash", "busybox"}, filepath.Base(shell))
}
