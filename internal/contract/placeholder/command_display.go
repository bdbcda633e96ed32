package placeholder

import "strings"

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
	var scanner shellScanner
	return w.replacePlaceholders(func(p placeholder) string {
		if escaping := scanner.scanLiteralText(p.precedingText); escaping {
			return `\` + scanner.quoteForContext(p.argumentValues(v))
		}
		return scanner.quoteForContext(p.argumentValues(v))
	})
}

// quoteForContext quotes values as needed at the current position in a script.
func (s *shellScanner) quoteForContext(values []string) string {
	switch text := strings.Join(values, " "); {
	case s.isInside(singleQuotes):
		return strings.ReplaceAll(text, "'", `'\''`)
	case s.isInside(dollarSingleQuotes):
		return escapeWithBackslashes(text, `\'`)
	case s.isInside(doubleQuotes):
		return escapeWithBackslashes(text, "\\$`\"")
	case s.isInside(hereDoc):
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
			quoted[i] = "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
		}
	}
	return strings.Join(quoted, " ")
}
