// Package pyimports finds what a Python module imports and defines, and selects the local files that a job must send
// along with it. It uses the parser of the local python3, and runs none of the module's code. The parser is not
// sandboxed, so the texts must be the user's own.
package pyimports

import (
	"context"
	_ "embed"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"
)

// ParserSource defines the Python class Outline.
//
//go:embed outline.py
var ParserSource string

// printOutlinesScript is a Python program that prints one line for each module text. The line has the module's imports,
// its imported members, and each global name with its FunctionKind, separated by semicolons.
const printOutlinesScript = `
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

// parseTimeout is the timeout for one run of the parser.
const parseTimeout = time.Minute

// FunctionKind says how a function is defined.
type FunctionKind string

// These are the kinds of function that can be recognized from a module's source alone.
const (
	SyncFunction  FunctionKind = "plain"
	AsyncFunction FunctionKind = "async"
)

// Module is the outline of one file: the names that it imports and defines.
type Module struct {
	// IsParsed is false if the module has a syntax error, or if Python is not installed.
	IsParsed bool
	// Imports lists the top-level package of each absolute import. For a relative import, it lists the leading
	// dots.
	Imports []string
	// ImportedMembers lists up to two parts of each absolute import: a.b for "import a.b.c" or "from a import b".
	ImportedMembers []string
	// Globals maps each global name to its kind, which is never empty.
	Globals map[string]FunctionKind
}

// MayDefine reports whether the module may define the named function, such as Cleaner.parse.
func (m Module) MayDefine(function string) bool {
	first, _, _ := strings.Cut(function, ".")
	// A star import or a module-level __getattr__ can provide any name.
	return !m.IsParsed || slices.ContainsFunc([]string{first, "*", "__getattr__"}, func(name string) bool { return m.Globals[name] != "" })
}

// modulesBySource caches outlines by module text, so that the client and the planner of a run start the parser only
// once.
var (
	cacheMu         sync.Mutex
	modulesBySource = map[string]Module{}
)

// ParseModule returns the outline of a module's text.
func ParseModule(text string) Module { return ParseModules([]string{text})[0] }

// ParseModules returns the outline of each text.
func ParseModules(texts []string) (modules []Module) {
	cacheMu.Lock()
	defer cacheMu.Unlock()

	// NUL separates the texts on the parser's input, and is invalid in Python source anyway.
	shouldSkip := func(text string) bool { return modulesBySource[text].Globals != nil || strings.Contains(text, "\x00") }
	parseIntoCache(slices.DeleteFunc(slices.Clone(texts), shouldSkip))

	for _, text := range texts {
		modules = append(modules, modulesBySource[text])
	}
	return modules
}

// parseIntoCache parses module texts, and stores their outlines in modulesBySource. If Python fails, it stores nothing.
func parseIntoCache(texts []string) {
	if len(texts) == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(context.Background(), parseTimeout)
	defer cancel()
	python := exec.CommandContext(ctx, "python3", "-I", "-S", "-Xutf8", "-c", ParserSource+printOutlinesScript)
	python.Stdin = strings.NewReader(strings.Join(texts, "\x00"))
	out, err := python.Output()
	lines := slices.Collect(strings.Lines(string(out)))
	if err != nil || len(lines) != len(texts) {
		return
	}

	for i, line := range lines {
		imports, rest, parsed := strings.Cut(line, ";")
		members, names, _ := strings.Cut(rest, ";")
		m := Module{
			IsParsed:        parsed,
			Imports:         strings.Fields(imports),
			ImportedMembers: strings.Fields(members),
			Globals:         map[string]FunctionKind{},
		}
		for pair := range strings.FieldsSeq(names) {
			name, kind, _ := strings.Cut(pair, "=")
			m.Globals[name] = FunctionKind(kind)
		}
		modulesBySource[texts[i]] = m
	}
}
