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

// A shell receives values as parameters and never as script text, which is normally safe. This file refuses the values
// that could still run as code:
//
//  - Programs such as eval and ssh parse their arguments again, so a value must not contain shell syntax.
//  - Inside $((…)), a shell evaluates a variable's content, so a value must be an integer.
//  - Shells with arrays run a command in an array index or literal even if it comes from a variable.

// shellExpansionSyntax is a pattern for the syntax with which a shell can start a command inside a word.
const shellExpansionSyntax = "(`|\\$[^\\d ]|[<>]\\()"

var (
	integerPattern = regexp.MustCompile(`^[-+]?[0-9]+$`)
	// codeInArrayIndexPattern matches a command inside an array index, as in x[$(…)]. Bash, ksh and zsh run that command
	// wherever they expect a number or a variable's name.
	codeInArrayIndexPattern = regexp.MustCompile(`(?s)(^|[^\s:,\[])\[.*` + shellExpansionSyntax + `.*\]`)
	// codeInArrayLiteralPattern matches a command inside an array literal, as in ($(…)). Bash's declare and local would
	// run that command.
	codeInArrayLiteralPattern = regexp.MustCompile(`(?s)^(\w+\+?=)?\(.*` + shellExpansionSyntax + `.*\)$`)
	// arraySyntaxPattern matches a script that may put a value into an array or an array index. It is applied to the
	// script's outline, in which markers replace the values (see nested_shells.go).
	arraySyntaxPattern    = regexp.MustCompile(`\w\[[^\]]*[$` + placeholderMarker + `]|\w=["']?\(`)
	shellExpansionPattern = regexp.MustCompile(shellExpansionSyntax)
)

// checkInjectionSafety returns an error if a value can't be passed to the command safely.
func (c *Command) checkInjectionSafety(v Values) error {
	var joined strings.Builder // the values are also checked together, because a script may concatenate them
	isArray := false
	for _, w := range c.executedWords {
		for _, p := range w.placeholders {
			for _, value := range p.argumentValues(v) {
				if err := c.checkValue(p, value); err != nil {
					return err
				}
				joined.WriteString(value)
				isArray = isArray || codeInArrayLiteralPattern.MatchString(value)
			}
		}
	}

	if len(c.shellsReceivingValues) == 0 || !shellExpansionPattern.MatchString(joined.String()) {
		return nil
	}

	// The values contain a command, which is dangerous only if a shell may evaluate it as part of an array.
	mayReachArray := isArray || c.usesShellArrays || codeInArrayIndexPattern.MatchString(joined.String())
	if mayReachArray && slices.ContainsFunc(c.shellsReceivingValues, shellMaySupportArrays) {
		return fmt.Errorf("the shell could run %.100q as code, as bash does in arithmetic: use dash -c, or no shell", v.FormatItem())
	}
	return nil
}

func (c *Command) checkValue(p placeholder, value string) error {
	switch {
	case strings.ContainsRune(value, 0):
		return errors.New("a value has a NUL byte, which no argument can hold")
	case p.requiresInteger && !integerPattern.MatchString(value):
		return fmt.Errorf("%s inside $((…)) needs an integer, and not %.100q", p.sourceText, value)
	case c.evaluatingProgram == reexpandingRedirect && strings.ContainsFunc(value, needsShellQuoting):
		return fmt.Errorf("bash expands the name after >& twice, so it could run %.100q as code: write >FILE 2>&1 instead", value)
	case c.evaluatingProgram != "" && strings.ContainsFunc(value, needsShellQuoting):
		return fmt.Errorf(`%s could run %.100q as code, so a value may have only letters, digits and %s there: `+
			`pass it on standard input, or to a local shell as in sh -c 'cat "$1"' sh {}`, c.evaluatingProgram, value, shellSafePunctuation)
	}
	return nil
}

// shellSafePunctuation lists the punctuation that a shell treats the same with and without quotes.
const shellSafePunctuation = "_./:=,@%+-"

func needsShellQuoting(c rune) bool {
	return !unicode.In(c, unicode.Letter, unicode.Mark, unicode.Digit) && !strings.ContainsRune(shellSafePunctuation, c)
}

// shellMaySupportArrays reports whether the named shell on this machine may support arrays. It follows symbolic links,
// because on many systems sh is bash.
func shellMaySupportArrays(shell string) bool {
	if found, err := exec.LookPath(shell); err == nil {
		shell, _ = filepath.EvalSymlinks(found)
	}
	return !slices.Contains([]string{"dash", "ash", "busybox"}, filepath.Base(shell))
}
