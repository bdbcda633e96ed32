package placeholder

import (
	"errors"
	"fmt"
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
//  - A script that uses anything but the syntax in safe_syntax.go is treated like eval.
//  - Inside the program text of sed, awk, perl or Python, a value must not change the program; see program_text.go.
//  - We can't see the code in a script file, so there we only refuse a command inside an array index or literal.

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
)

// checkInjectionSafety returns an error if a value can't be passed to the command safely.
func (c *Command) checkInjectionSafety(v Values) error {
	var values []string
	for _, w := range c.executedWords {
		for _, p := range w.placeholders {
			for _, value := range p.argumentValues(v) {
				if err := c.checkValue(p, value); err != nil {
					return err
				}
				values = append(values, value)
			}
		}
	}

	for _, embedded := range c.embeddedPlaceholders() {
		if err := embedded.checkValue(v); err != nil {
			return err
		}
	}

	risky := slices.IndexFunc(values, func(value string) bool { return strings.ContainsFunc(value, needsShellQuoting) })
	if risky < 0 {
		return nil
	}

	switch findings := c.checkShells(v); {
	case findings.unsafeConstruct != "":
		return fmt.Errorf("the script could run %.100q as code, because it contains %s, which is not known to be safe. "+
			"Use values with only letters, digits and %s, rewrite that part, or move the script into a file, as in bash job.sh {}",
			values[risky], findings.unsafeConstruct, shellSafePunctuation)
	case findings.runsUncheckedCode && containsCodeInArray(values):
		return fmt.Errorf("the shell could run %.100q as code, as bash does in arithmetic: use dash, or no shell", v.FormatItem())
	}
	return nil
}

// checkShells checks the command's scripts. The result depends on the item, because {} becomes one word for each column.
func (c *Command) checkShells(v Values) (findings scriptFindings) {
	for _, call := range c.shells {
		shell := traitsOfShell(call.program)
		if call.isFirstWord { // a shell that another program starts may be in a container, so only its name counts
			shell = traitsOfShell(resolveProgram(call.program))
		}
		if call.script == nil {
			findings.runsUncheckedCode = findings.runsUncheckedCode || shell.hasArrays
			continue
		}

		findings.checkScript(call.script.replacePlaceholders(func(p placeholder) string {
			reference := placeholderReference
			if p.isNumber() || p.requiresInteger {
				reference = "1"
			}
			return strings.Join(slices.Repeat([]string{reference}, len(p.rawValues(v))), " ")
		}), shell)
	}
	return findings
}

// containsCodeInArray reports whether values have a command in an array index or literal. They are also checked
// together, because a script may concatenate them.
func containsCodeInArray(values []string) bool {
	return codeInArrayIndexPattern.MatchString(strings.Join(values, "")) || slices.ContainsFunc(values, codeInArrayLiteralPattern.MatchString)
}

func (c *Command) checkValue(p placeholder, value string) error {
	switch {
	case strings.ContainsRune(value, 0):
		return errors.New("a value has a NUL byte, which no argument can hold")
	case p.requiresInteger && !integerPattern.MatchString(value):
		return fmt.Errorf("%s inside $((…)) needs an integer, and not %.100q", p.sourceText, value)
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
