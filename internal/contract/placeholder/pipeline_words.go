package placeholder

import (
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

// A script may pass another script to a shell, as in `xargs sh -c 'a | b'`. To check the pipelines there too, this file
// removes a word's quotes, and maps the positions in the resulting text back to the outer script.

// unquotedWord is a word of a script as its program receives it, with standIn in place of each expansion.
type unquotedWord struct {
	text string
	// sources has an entry for each byte of text, and one for its end.
	sources []wordSource
}

// wordSource is the place in a script from which a byte of a word comes.
type wordSource struct {
	offset int
	quote  string // the quote that is open there, if any
}

func unquotedTexts(words []unquotedWord) (texts []string) {
	for _, w := range words {
		texts = append(texts, w.text)
	}
	return texts
}

func (f *pipelineFinder) unquoteWords(call *syntax.CallExpr) []unquotedWord {
	words := make([]unquotedWord, len(call.Args))
	for i, arg := range call.Args {
		text, sources := f.unquoteParts(arg.Parts, "")
		words[i] = unquotedWord{string(text), append(sources, wordSource{offset: int(arg.End().Offset())})}
	}
	return words
}

func (f *pipelineFinder) unquoteParts(parts []syntax.WordPart, quote string) (text []byte, sources []wordSource) {
	add := func(c byte, offset int, quote string) {
		text = append(text, c)
		sources = append(sources, wordSource{offset, quote})
	}

	for _, part := range parts {
		from, to := int(part.Pos().Offset()), min(int(part.End().Offset()), len(f.script))
		switch p := part.(type) {
		case *syntax.DblQuoted:
			innerText, innerSources := f.unquoteParts(p.Parts, `"`)
			text = append(text, innerText...)
			sources = append(sources, innerSources...)
		case *syntax.SglQuoted:
			if p.Dollar {
				add(standIn[0], from, quote)
				continue
			}
			for i := from + 1; i < to-1; i++ {
				add(f.script[i], i, "'")
			}
		case *syntax.Lit:
			for i := from; i < to; i++ {
				start := i
				if f.script[i] == '\\' && i+1 < to && (quote == "" || strings.IndexByte("$`\"\\\n", f.script[i+1]) >= 0) {
					i++
				}
				if isContinuation := i > start && f.script[i] == '\n'; !isContinuation {
					add(f.script[i], start, quote)
				}
			}
		default:
			add(standIn[0], from, quote)
		}
	}
	return text, sources
}

// quoteInsertions converts insertions into a word's text to insertions into the script that contains the word.
func (w unquotedWord) quoteInsertions(inner []insertion) (outer []insertion) {
	for _, in := range inner {
		source := w.sources[in.offset]
		outer = append(outer, insertion{source.offset, source.quote + "'" + strings.ReplaceAll(in.text, "'", `'\''`) + "'" + source.quote})
	}
	return outer
}
