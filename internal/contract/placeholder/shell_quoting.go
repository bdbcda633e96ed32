package placeholder

import (
	"errors"
	"regexp"
	"slices"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

// How a placeholder must be quoted depends on where it stands in a script. This file finds that out by parsing the
// script with an ordinary character in place of each placeholder. Only the innermost construct matters, so in
//
//	echo "$(cat '{}')"
//
// the placeholder is in single quotes. A mistake here can't make a value run as code, because safe_syntax.go checks the
// script after its quoting has been adjusted.

// These limits bound the parser's recursion, because the coordinator parses the script of every job that is submitted.
const (
	maxScriptBytes = 128 << 10 // the longest argument that Linux passes to a program
	// maxScriptBrackets counts ( and [, each of which can cost the parser several kilobytes of stack.
	maxScriptBrackets = 2000
)

func parseScript(script string, dialect syntax.LangVariant) (*syntax.File, error) {
	if len(script) > maxScriptBytes || strings.Count(script, "(")+strings.Count(script, "[") > maxScriptBrackets {
		return nil, errors.New("it is too long")
	}
	return syntax.NewParser(syntax.Variant(dialect)).Parse(strings.NewReader(script), "")
}

// parseInAnyDialect returns a script's syntax tree, or nil if the script is not valid in any shell's dialect.
func parseInAnyDialect(script string) *syntax.File {
	for _, dialect := range []syntax.LangVariant{syntax.LangBash, syntax.LangPOSIX, syntax.LangZsh, syntax.LangMirBSDKorn} {
		if file, err := parseScript(script, dialect); err == nil {
			return file
		}
	}
	return nil
}

// standIn replaces a placeholder while a script is parsed.
const standIn = "_"

// ErrCannotAppendItem is the error for a script that has no placeholders and can't have a value appended.
var ErrCannotAppendItem error = &UsageError{"has no place for the value at its end", "write {} where the value belongs"}

// appendItemPlaceholder returns a script with {} at its end, where it must be an argument or a redirection's target.
func appendItemPlaceholder(script string) (string, error) {
	script = strings.TrimSpace(script) + " "
	file := parseInAnyDialect(script + standIn)
	if file == nil {
		return "", ErrCannotAppendItem
	}

	isAppended := func(w *syntax.Word) bool { return int(w.Pos().Offset()) == len(script) }
	for node := range syntax.Preorder(file) {
		if call, ok := node.(*syntax.CallExpr); ok && len(call.Args) > 0 && isAppended(call.Args[0]) {
			break
		}
		if w, ok := node.(*syntax.Word); ok && isAppended(w) {
			return script + "{}", nil
		}
	}
	return "", ErrCannotAppendItem
}

// quotingContext is a part of a script with its own rules for quotes.
type quotingContext int

const (
	unquoted quotingContext = iota
	assignedValue
	singleQuotes
	dollarSingleQuotes // bash's $'…'
	doubleQuotes
	hereDoc
	quotedHereDoc
)

// scriptPosition describes where a placeholder stands in a script.
type scriptPosition struct {
	quoting        quotingContext
	inArithmetic   bool
	afterBackslash bool // a backslash would escape the first character that replaces the placeholder
}

// locatePlaceholders returns the position of each placeholder in a script. If the script doesn't parse, the result is
// false, and all placeholders count as unquoted.
func (w templateWord) locatePlaceholders() (_ []scriptPosition, parsed bool) {
	positions := make([]scriptPosition, len(w.placeholders))
	file := parseInAnyDialect(w.replacePlaceholders(func(placeholder) string { return standIn }))
	if file == nil {
		return positions, false
	}

	var offsets []uint
	length := 0
	for _, p := range w.placeholders {
		offsets = append(offsets, uint(length+len(p.precedingText)))
		length += len(p.precedingText) + len(standIn)
	}
	update := func(node syntax.Node, change func(*scriptPosition)) {
		from, _ := slices.BinarySearch(offsets, node.Pos().Offset())
		to, _ := slices.BinarySearch(offsets, node.End().Offset())
		for i := from; i < to; i++ {
			change(&positions[i])
		}
	}
	setQuoting := func(node syntax.Node, quoting quotingContext) {
		update(node, func(p *scriptPosition) { p.quoting = quoting })
	}

	// Outer constructs are visited first, so the innermost one has the last word.
	for node := range syntax.Preorder(file) {
		switch n := node.(type) {
		case *syntax.CmdSubst, *syntax.ProcSubst:
			update(n, func(p *scriptPosition) { *p = scriptPosition{} })
		case *syntax.ArithmExp, *syntax.ArithmCmd, *syntax.CStyleLoop:
			update(n, func(p *scriptPosition) { *p = scriptPosition{inArithmetic: true} })
		case *syntax.Assign:
			if n.Name != nil && n.Value != nil {
				setQuoting(n.Value, assignedValue)
			}
		case *syntax.DblQuoted:
			setQuoting(n, doubleQuotes)
		case *syntax.SglQuoted:
			setQuoting(n, singleQuotes)
			if n.Dollar {
				setQuoting(n, dollarSingleQuotes)
			}
		case *syntax.Redirect:
			if n.Hdoc == nil {
				continue
			}
			setQuoting(n.Hdoc, hereDoc)
			if delimiter := n.Word.Lit(); delimiter == "" || strings.Contains(delimiter, `\`) {
				setQuoting(n.Hdoc, quotedHereDoc)
			}
		}
	}

	for i, p := range w.placeholders {
		backslashes := len(p.precedingText) - len(strings.TrimRight(p.precedingText, `\`))
		positions[i].afterBackslash = backslashes%2 == 1 && positions[i].quoting != singleQuotes
	}
	return positions, true
}

// programNamePrefixPattern matches the text before a placeholder if the placeholder is part of the program's name.
// Variable assignments may precede that name.
var programNamePrefixPattern = regexp.MustCompile(`^[\s(]*(\w+=[^\s;&|"'(` + "`" + `]*[ \t]+)*[^\s=<>;&|]*$`)

// mayNeedRequotingPattern matches a script in which a placeholderMarker may be in single quotes, in arithmetic, in a
// quoted here-document, after a backslash, or in an unquoted assignment.
var mayNeedRequotingPattern = lazyPattern(`(?s)'.*\x00.*'|(\(\(|\$\[|<<-?[ \t]*\w*['"\\]).*\x00|(\\|(^|[\s;&|(])\w+=[^\s"]*)\x00`)

// requoteScript adjusts the quoting of a shell script, so that a variable can be expanded at each placeholder.
//
// If the script doesn't parse, we can't tell how to adjust it, so it is accepted only if it needs no adjustment.
func requoteScript(w templateWord, shell string) (templateWord, error) {
	if programNamePrefixPattern.MatchString(w.placeholders[0].precedingText) {
		return w, ErrPlaceholderAsProgram
	}
	positions, parsed := w.locatePlaceholders()
	if !parsed && mayNeedRequotingPattern().MatchString(w.replacePlaceholders(func(placeholder) string { return placeholderMarker })) {
		return w, &UsageError{"has a script that Millrace cannot parse, so it cannot tell how to quote a placeholder",
			`correct the script's syntax, or begin it with x="{}"; and use "$x" instead`}
	}

	reopen := "" // restores, after a placeholder, the quotes that were closed before it
	w.placeholders = slices.Clone(w.placeholders)
	for i, p := range w.placeholders {
		p.precedingText = reopen + p.precedingText
		reopen = ""
		if positions[i].afterBackslash {
			p.precedingText += `\`
		}

		// The double quotes keep several values in one word. Without them, x={} would run the second value as a program.
		switch positions[i].quoting {
		case quotedHereDoc:
			return w, &UsageError{"has a placeholder in a quoted here-document", "write <<EOF instead of <<'EOF'"}
		case assignedValue:
			p.precedingText += `"`
			reopen = `"`
		case singleQuotes:
			p.precedingText += `'"`
			reopen = `"'`
		case dollarSingleQuotes:
			p.precedingText += `'"`
			reopen = `"$'`
		}
		p.requiresInteger = positions[i].inArithmetic
		w.placeholders[i] = p
	}
	w.trailingText = reopen + w.trailingText
	w.scriptShell = shell
	return w, nil
}
