// Package outline uses the parser of the local python3 to find what a module imports and defines. It runs none of
// the module's code. The parser is not sandboxed, so the texts must be the user's own.
package outline

import (
	"context"
	_ "embed"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"
)

// Code defines the Python class Outline.
//
//go:embed outline.py
var Code string

// printer prints a line for each text: its imports, a semicolon, and each name with its kind.
const printer = `
import sys
for text in sys.stdin.buffer.read().split(b"\0"):
    try:
        module = Outline(text)
        print(*module.imports(), ";", *(name + "=" + module.kind(name) for name in module.names))
    except Exception:
        print()
`

// parseWithin limits a run of the parser.
const parseWithin = time.Minute

// Kind says how a function is defined.
type Kind string

// The kinds that a module's own text can show.
const (
	Plain Kind = "plain"
	Async Kind = "async"
)

// Module is the outline of one file.
type Module struct {
	// Parsed is false after a syntax error, and if there is no Python.
	Parsed bool
	// Imports has the top-level name of each absolute import, and the dots of each relative one.
	Imports []string
	// Names are the module's globals.
	Names map[string]Kind
}

// MayDefine reports whether the module may define the named function, such as Cleaner.parse.
func (m Module) MayDefine(function string) bool {
	first, _, _ := strings.Cut(function, ".")
	return !m.Parsed || slices.ContainsFunc([]string{first, "*", "__getattr__"}, func(name string) bool { return m.Names[name] != "" })
}

// known caches outlines by module text, so that the client and the planner of a run start the parser only once.
var (
	mu    sync.Mutex
	known = map[string]Module{}
)

// Of returns the outline of a module's text.
func Of(text string) Module { return All([]string{text})[0] }

// All returns the outline of each text.
func All(texts []string) (modules []Module) {
	mu.Lock()
	defer mu.Unlock()
	parse(slices.DeleteFunc(slices.Clone(texts), func(text string) bool { return known[text].Names != nil || strings.Contains(text, "\x00") }))
	for _, text := range texts {
		modules = append(modules, known[text])
	}
	return modules
}

// parse adds texts to known.
func parse(texts []string) {
	if len(texts) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), parseWithin)
	defer cancel()
	python := exec.CommandContext(ctx, "python3", "-I", "-S", "-Xutf8", "-c", Code+printer)
	python.Stdin = strings.NewReader(strings.Join(texts, "\x00"))
	out, err := python.Output()
	lines := slices.Collect(strings.Lines(string(out)))
	if err != nil || len(lines) != len(texts) {
		return
	}
	for i, line := range lines {
		imports, names, parsed := strings.Cut(line, ";")
		m := Module{Parsed: parsed, Imports: strings.Fields(imports), Names: map[string]Kind{}}
		for pair := range strings.FieldsSeq(names) {
			name, kind, _ := strings.Cut(pair, "=")
			m.Names[name] = Kind(kind)
		}
		known[texts[i]] = m
	}
}
