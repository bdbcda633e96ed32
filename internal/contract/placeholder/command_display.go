package placeholder

import (
	"strings"

	"github.com/millrace/millrace/internal/base/shellword"
)

// FormatCommandLine returns the command of one invocation as a user would type it in a shell. Like Argv, it fails only
// if a value is unacceptable.
func (c *Command) FormatCommandLine(v Values) (string, error) {
	if err := c.checkInjectionSafety(v); err != nil {
		return "", err
	}
	if c.isBareShellScript {
		return c.originalWords[len(c.originalWords)-1].expandScriptForDisplay(v), nil
	}

	var argv []string
	for i, w := range c.originalWords {
		if c.executedWords[i].scriptShell != "" {
			argv = append(argv, w.expandScriptForDisplay(v))
		} else {
			argv = append(argv, w.expandToArguments(v)...)
		}
	}
	return shellQuoteWords(argv), nil
}

// expandScriptForDisplay returns a shell script with the values substituted into its text. The result is only for
// display: scriptArgv builds the script that actually runs.
func (w templateWord) expandScriptForDisplay(v Values) string {
	positions, _ := w.locatePlaceholders()
	return w.replacePlaceholders(func(p placeholder) string {
		position := positions[0]
		positions = positions[1:]
		if position.afterBackslash {
			return `\` + position.quoting.quote(p.argumentValues(v))
		}
		return position.quoting.quote(p.argumentValues(v))
	})
}

// quote quotes values as this part of a script requires.
func (q quotingContext) quote(values []string) string {
	switch text := strings.Join(values, " "); q {
	case assignedValue:
		return shellQuoteWords([]string{text})
	case singleQuotes:
		return strings.ReplaceAll(text, "'", `'\''`)
	case dollarSingleQuotes:
		return escapeWithBackslashes(text, `\'`)
	case doubleQuotes:
		return escapeWithBackslashes(text, "\\$`\"")
	case hereDoc:
		return escapeWithBackslashes(text, "\\$`")
	}
	return shellQuoteWords(values)
}

// escapeWithBackslashes puts a backslash before each character of text that is listed in special. The first character
// of special must be the backslash itself.
func escapeWithBackslashes(text, special string) string {
	for _, c := range special {
		text = strings.ReplaceAll(text, string(c), `\`+string(c))
	}
	return text
}

// shellQuoteWords joins words, with quotes where a shell needs them.
func shellQuoteWords(words []string) string {
	quoted := make([]string, len(words))
	for i, text := range words {
		quoted[i] = text
		if text == "" || strings.ContainsFunc(text, needsShellQuoting) {
			quoted[i] = shellword.Quote(text)
		}
	}
	return strings.Join(quoted, " ")
}
