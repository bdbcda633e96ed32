package placeholder

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A value inside the program text of python -c, awk, perl -e or sed becomes part of that program. This file finds such
// placeholders, and refuses the values that could change the program's structure there. A value may contain the same
// characters as under eval, except the delimiter of the expression around it, and may contain spaces where it is
// only text. program_text_lexers.go determines what surrounds a placeholder.
//
// For the search, each placeholder is replaced by a marker, which is a private-use character that encodes its index.

const (
	firstIndexMarker = 0xF0000
	// firstTrimmedMarker begins a second range, for values from which a script may have removed the folders.
	firstTrimmedMarker = 0x100000
)

func isIndexMarker(c rune) bool { return c >= firstIndexMarker }

// interpreter describes how a program receives its program text on the command line.
type interpreter struct {
	names []string
	// textOption matches an option that is followed by program text, which its group captures if it is attached.
	textOption func() *regexp.Regexp
	// valueOptions lists the other options that take the next argument.
	valueOptions string
	// textIsOperand means that the first operand is the program text, unless an option has supplied the program.
	textIsOperand bool
	// permutesOptions means that options may follow operands.
	permutesOptions bool
	lex             func(*programLexer)
	// safeExample passes a value, written as {}, as data.
	safeExample string
}

var interpreters = []interpreter{{
	names: []string{"python", "pypy"}, textOption: lazyPattern(`(?s)^-[BEIOPRSbdiqsuvx]*c(.*)`), valueOptions: "-W -X",
	lex: (*programLexer).lexPython, safeExample: `python3 -c 'import sys; print(sys.argv[1])' {}`,
}, {
	names: []string{"perl"}, textOption: lazyPattern(`(?s)^-[\dacdfglnpsStTuUwWX]*[eE](.*)`), valueOptions: "-I",
	lex: (*programLexer).lexPerl, safeExample: `perl -e 'print $ARGV[0]' -- {}`,
}, {
	names: []string{"awk", "gawk", "mawk", "nawk"}, textOption: lazyPattern(`(?s)^(?:-[bcMnNOPrsS]*e|--so[urce]*=?)(.*)`), textIsOperand: true,
	valueOptions: "-v -F -f -W -i -l --assign --field-separator --file --include --load",
	lex:          (*programLexer).lexAwk, safeExample: `awk -v x={} 'BEGIN { print x }'`,
}, {
	names: []string{"sed", "gsed"}, textOption: lazyPattern(`(?s)^(?:-[bnrEsuz]*e|--e[xpresion]*=?)(.*)`), textIsOperand: true,
	valueOptions: "-l -f --line-length --file", permutesOptions: true,
	// Sed has no variables, so its example uses perl.
	lex: (*programLexer).lexSed, safeExample: `perl -spe 's/old/$x/' -- -x={}`,
}}

// programFileOptionPattern matches the options with which awk and sed read their program from a file.
var programFileOptionPattern = lazyPattern(`^(-[bnrEsuz]*f|--file)`)

// programTexts returns the arguments that the interpreter runs as code.
func (in interpreter) programTexts(args []string) (texts []string) {
	operandIsText := in.textIsOperand
	var operands []string
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			operands = append(operands, args[i+1:]...)
			break
		}
		if !isOption(arg) {
			if arg != "" { // BSD's sed takes an empty suffix after -i
				operands = append(operands, arg)
			}
			if !in.permutesOptions {
				break
			}
			continue
		}

		found := in.textOption().FindStringSubmatch(arg)
		if found != nil || programFileOptionPattern().MatchString(arg) {
			operandIsText = false
		}
		switch {
		case found != nil && found[1] != "":
			texts = append(texts, found[1])
		case found != nil && i+1 < len(args):
			i++
			texts = append(texts, args[i])
		case slices.Contains(strings.Fields(in.valueOptions), arg):
			i++
		}
	}

	if operandIsText && len(operands) > 0 {
		texts = append(texts, operands[0])
	}
	return texts
}

// embeddedPlaceholder is a placeholder inside the program text of an interpreter.
type embeddedPlaceholder struct {
	placeholder
	surroundings
	program, safeExample string
}

// checkValue returns an error if the item's value could run as code.
func (e embeddedPlaceholder) checkValue(v Values) error {
	value := strings.Join(e.argumentValues(v), " ")
	for _, c := range value {
		isAccepted := !needsShellQuoting(c) && c != e.delimiter || c == ' ' && e.isText
		if !isAccepted {
			return fmt.Errorf("%s could run %.100q as code, because %s is inside its program and the value contains %s: "+
				"pass the value as an argument instead, as in %s",
				e.program, value, e.sourceText, strconv.Quote(string(c)), strings.Replace(e.safeExample, "{}", e.sourceText, 1))
		}
	}
	return nil
}

// findEmbeddedPlaceholders returns the placeholders of a command that are inside program text. It omits a placeholder
// that is a whole program, because the user then wants the value to run.
func findEmbeddedPlaceholders(words []templateWord) []embeddedPlaceholder {
	var f programTextFinder
	var command []string
	for _, w := range words {
		command = append(command, w.replacePlaceholders(func(p placeholder) string {
			f.placeholders = append(f.placeholders, p)
			return string(rune(firstIndexMarker + len(f.placeholders) - 1))
		}))
	}
	f.searchCommand(command)
	return f.found
}

type programTextFinder struct {
	placeholders []placeholder // indexed by their markers
	found        []embeddedPlaceholder
	work         int // see maxCheckWork
}

// searchCommand searches a simple command. Like prepareShellScripts, it treats every word as a possible program name.
func (f *programTextFinder) searchCommand(command []string) {
	for i := 0; i < len(command) && !neverExecutesArguments(command[0]) && f.work < maxCheckWork; i++ {
		if at := i + shellScriptArgIndex(command[i:]); at > i {
			f.searchScript(command[at], command[at+1:])
			return
		}
		if code := argumentsParsedAsCode(command[i:], i == 0); len(code) > 0 {
			f.searchScript(strings.Join(code, " "), nil)
			return
		}

		name := strings.TrimRight(path.Base(command[i]), "0123456789.")
		if known := slices.IndexFunc(interpreters, func(in interpreter) bool { return slices.Contains(in.names, name) }); known >= 0 {
			f.work += len(command)
			for _, text := range interpreters[known].programTexts(command[i+1:]) {
				f.searchProgramText(text, command[i], interpreters[known])
			}
		}
	}
}

func (f *programTextFinder) searchProgramText(text, program string, in interpreter) {
	f.work += len(text)
	lexer := programLexer{text: []rune(text)}
	if len(lexer.text) == 1 || !slices.ContainsFunc(lexer.text, isIndexMarker) {
		return
	}

	lexer.surroundings = make([]surroundings, len(lexer.text))
	in.lex(&lexer)
	for i, c := range lexer.text {
		around := lexer.surroundings[i]
		if c >= firstTrimmedMarker {
			c -= firstTrimmedMarker - firstIndexMarker
			if around.delimiter == '/' {
				around.delimiter = 0
			}
		}
		if index := int(c) - firstIndexMarker; index >= 0 && index < len(f.placeholders) {
			f.found = append(f.found, embeddedPlaceholder{f.placeholders[index], around, program, in.safeExample})
		}
	}
}
