package placeholder

import "strings"

// Line returns the command of one invocation as a user would type it in a shell. Like Argv, it fails only if a value is
// unacceptable.
func (c *Command) Line(v Values) (string, error) {
	if err := c.check(v); err != nil {
		return "", err
	}
	if c.isScript {
		return c.written[len(c.written)-1].script(v), nil
	}
	var argv []string
	for i, w := range c.written {
		if c.words[i].shell != "" {
			argv = append(argv, w.script(v))
		} else {
			argv = append(argv, w.arguments(v)...)
		}
	}
	return quoteAll(argv), nil
}

// script returns a shell script with the values substituted into its text. The result is only for display:
// scriptArgv builds the script that actually runs.
func (w word) script(v Values) string {
	var q quoting
	return w.fill(func(h hole) string {
		if escaping := q.read(h.before); escaping {
			return `\` + q.quote(h.values(v))
		}
		return q.quote(h.values(v))
	})
}

// quote quotes values as needed at the current position in a script.
func (q *quoting) quote(values []string) string {
	switch text := strings.Join(values, " "); {
	case q.in(single):
		return strings.ReplaceAll(text, "'", `'\''`)
	case q.in(dollarSingle):
		return withBackslashes(text, `\'`)
	case q.in(double):
		return withBackslashes(text, "\\$`\"")
	case q.in(document):
		return withBackslashes(text, "\\$`")
	}
	return quoteAll(values)
}

// withBackslashes puts a backslash before each character of text that is listed in special. The first character of
// special must be the backslash itself.
func withBackslashes(text, special string) string {
	for _, c := range special {
		text = strings.ReplaceAll(text, string(c), `\`+string(c))
	}
	return text
}

// quoteAll joins words, with quotes where a shell needs them.
func quoteAll(words []string) string {
	quoted := make([]string, len(words))
	for i, text := range words {
		quoted[i] = text
		if text == "" || strings.ContainsFunc(text, isSyntax) {
			quoted[i] = "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
		}
	}
	return strings.Join(quoted, " ")
}
