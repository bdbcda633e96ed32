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

// printer is a Python program that prints one line for each module text. The line has the module's imports, its
// imported members, and each global name with its Kind, separated by semicolons.
const printer = `
import sys
def members(module):
    for node in module.walk(module.tree):
        if type(node) is _ast.Import or type(node) is _ast.ImportFrom and not node.level:
            prefix = node.module + "." if type(node) is _ast.ImportFrom else ""
            yield from (".".join((prefix + alias.name).split(".")[:2]) for alias in node.names)
for text in sys.stdin.buffer.read().split(b"\0"):
    try:
        module = Outline(text)
        print(*module.imports(), ";", *members(module), ";", *(name + "=" + module.kind(name) for name in module.names))
    except Exception:
        print()
`

// parseWithin is the timeout for one run of the parser.
const parseWithin = time.Minute

// Kind says how a function is defined.
type Kind string

// These are the kinds of function that can be recognized from a module's source alone.
const (
	Plain Kind = "plain"
	Async Kind = "async"
)

// Module is the outline of one file.
type Module struct {
	// Parsed is false if the module has a syntax error, or if Python is not installed.
	Parsed bool
	// Imports lists the top-level package of each absolute import. For a relative import, it lists the leading
	// dots.
	Imports []string
	// ImportedMembers lists up to two parts of each absolute import: a.b for "import a.b.c" or "from a import b".
	ImportedMembers []string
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

// parse parses module texts, and stores their outlines in the cache `known`.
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
		imports, rest, parsed := strings.Cut(line, ";")
		members, names, _ := strings.Cut(rest, ";")
		m := Module{Parsed: parsed, Imports: strings.Fields(imports), ImportedMembers: strings.Fields(members), Names: map[string]Kind{}}
		for pair := range strings.FieldsSeq(names) {
			name, kind, _ := strings.Cut(pair, "=")
			m.Names[name] = Kind(kind)
		}
		known[texts[i]] = m
	}
}
