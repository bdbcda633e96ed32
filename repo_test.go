// Package millrace_test holds the rules of the whole repository that a test can
// check: who may import whom, that every package says what it decides, and that
// no test waits by sleeping.
package millrace_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"io/fs"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/millrace/millrace/"

// pkg is what the go command says about a package.
type pkg struct {
	ImportPath string
	Doc        string
	Name       string
	Imports    []string
	Deps       []string
}

func list(t *testing.T) []pkg {
	t.Helper()
	out, err := exec.Command("go", "list", "-json=ImportPath,Doc,Name,Imports,Deps", "./...").Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	var pkgs []pkg
	for d := json.NewDecoder(bytes.NewReader(out)); ; {
		var p pkg
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			return pkgs
		} else if err != nil {
			t.Fatal(err)
		}
		p.ImportPath = strings.TrimPrefix(p.ImportPath, module)
		pkgs = append(pkgs, p)
	}
}

// The pure packages decide; time, randomness and the world are given to them.
func TestPurePackagesTouchNothing(t *testing.T) {
	impure := []string{
		"context", "sync", "sync/atomic", "net", "os", "log", "log/slog",
		"math/rand", "math/rand/v2", "crypto/rand", "io/fs", "syscall",
	}
	pure := []string{"coordinator/dispatch", "coordinator/ledger", "coordinator/log/consensus", "worker/session", "internal/engine/stream/clock", "internal/engine/stream/pace"}
	seen := 0
	for _, p := range list(t) {
		if !slices.Contains(pure, p.ImportPath) {
			continue
		}
		seen++
		for _, imported := range p.Imports {
			if slices.Contains(impure, imported) || strings.Contains(imported, "grpc") {
				t.Errorf("%s is pure and imports %s", p.ImportPath, imported)
			}
		}
		for _, used := range clockUses(t, p.ImportPath) {
			t.Errorf("%s is pure and uses %s", p.ImportPath, used)
		}
	}
	if seen != len(pure) {
		t.Errorf("%d of the pure packages %v were found", seen, pure)
	}
}

// clockUses lists uses of the clock: package time may give units, not the hour.
func clockUses(t *testing.T, dir string) []string {
	t.Helper()
	clock := []string{"Now", "Since", "Until", "Sleep", "After", "AfterFunc", "NewTimer", "NewTicker", "Tick"}
	var uses []string
	for _, path := range goFiles(t, dir, func(name string) bool { return !strings.HasSuffix(name, "_test.go") }) {
		inspect(t, path, func(n ast.Node) {
			if s, ok := n.(*ast.SelectorExpr); ok && isPackage(s.X, "time") && slices.Contains(clock, s.Sel.Name) {
				uses = append(uses, "time."+s.Sel.Name)
			}
		})
	}
	return uses
}

// The coordinator never looks into data: it links no engine and no file format.
func TestCoordinatorLinksNoDataPlane(t *testing.T) {
	banned := []string{"duckdb", "arrow-go", "parquet", "doublestar"}
	for _, p := range list(t) {
		if !strings.HasPrefix(p.ImportPath, "coordinator") {
			continue
		}
		for _, dep := range p.Deps {
			for _, word := range banned {
				if strings.Contains(dep, word) {
					t.Errorf("%s links %s", p.ImportPath, dep)
				}
			}
		}
	}
}

// Dependencies point one way: cmd to coordinator and worker, both to store,
// gossip, telemetry, identity and api.
func TestImportDirections(t *testing.T) {
	const commands, engine, tests = "internal/cli", "internal/engine", "internal/tests"
	const gossip, identity, store, telemetry = "internal/gossip", "internal/identity", "internal/store", "internal/telemetry"
	never := map[string][]string{
		"coordinator":        {"worker", engine},
		"worker":             {"coordinator"},
		engine:               {"coordinator", "worker"},
		telemetry:            {"coordinator", "worker", engine, gossip, store},
		"internal/connlimit": {"coordinator", "worker", engine, gossip, identity, store},
		"internal/view":      {"coordinator", "worker", engine, store, "internal/runner"},
		"api":                {"coordinator", "worker", engine, gossip, identity, telemetry},
		gossip:               {"coordinator", "worker", engine, identity},
		identity:             {"coordinator", "worker", engine, gossip},
		store:                {"coordinator", "worker", engine, gossip, identity},
	}
	for _, p := range list(t) {
		for root, banned := range never {
			for _, dep := range p.Deps {
				inside := func(folder string) bool { return within(dep, module+folder) }
				if within(p.ImportPath, root) && (slices.ContainsFunc(banned, inside) || inside(commands) || inside(tests+"/sim")) {
					t.Errorf("%s imports %s", p.ImportPath, dep)
				}
			}
		}
	}
}

// within reports whether path is folder, or lies below it.
func within(path, folder string) bool { return strings.HasPrefix(path+"/", folder+"/") }

// The text reader can be used and tested alone.
func TestReaderImportsNothingOfMillrace(t *testing.T) {
	pkgs := list(t)
	reader := pkgs[slices.IndexFunc(pkgs, func(p pkg) bool { return p.ImportPath == "internal/engine/reader" })]
	for _, dep := range reader.Deps {
		if strings.HasPrefix(dep, module) {
			t.Errorf("internal/engine/reader imports %s", dep)
		}
	}
}

func TestEveryPackageSaysWhatItDecides(t *testing.T) {
	for _, p := range list(t) {
		if p.Doc == "" && p.Name != "main" && !strings.HasSuffix(p.ImportPath, "v1") && p.ImportPath != "github.com/millrace/millrace" {
			t.Errorf("%s has no package comment", p.ImportPath)
		}
	}
}

func TestNoTestSleeps(t *testing.T) {
	for _, path := range goFiles(t, ".", func(name string) bool { return strings.HasSuffix(name, "_test.go") }) {
		inspect(t, path, func(n ast.Node) {
			if s, ok := n.(*ast.SelectorExpr); ok && isPackage(s.X, "time") && s.Sel.Name == "Sleep" {
				t.Errorf("%s sleeps; wait for an event", path)
			}
		})
	}
}

// Workers open a job's files through package roots, which keeps to the data roots and never
// blocks on a pipe.
func TestFilesOfJobsAreOpenedThroughRoots(t *testing.T) {
	opens := []string{"Open", "Openat", "OpenFile", "OpenRoot", "OpenInRoot", "DirFS", "ReadFile", "ReadDir", "Create", "WriteFile"}
	exempt := []string{ // these open only the worker's own files
		"roots/", "server/", "temp/", "uploads/", "agent/follow.go", "agent/private.go", "processors/function/sorted/run.go",
		"processors/command/box/group.go", "processors/command/process_linux.go", "source/copy.go",
	}
	shipped := func(name string) bool { return !strings.HasSuffix(name, "_test.go") }
	for _, path := range append(goFiles(t, "worker", shipped), goFiles(t, "internal/engine", shipped)...) {
		name := strings.TrimPrefix(strings.TrimPrefix(path, "worker/"), "internal/engine/")
		if slices.ContainsFunc(exempt, func(start string) bool { return strings.HasPrefix(name, start) }) {
			continue
		}
		inspect(t, path, func(n ast.Node) {
			s, ok := n.(*ast.SelectorExpr)
			if ok && slices.Contains(opens, s.Sel.Name) && (isPackage(s.X, "os") || isPackage(s.X, "syscall") || isPackage(s.X, "unix")) {
				t.Errorf("%s uses %s.%s: use package roots, or exempt the file if no job controls the path", path, s.X, s.Sel.Name)
			}
		})
	}
}

func isPackage(e ast.Expr, name string) bool {
	id, ok := e.(*ast.Ident)
	return ok && id.Name == name
}

func inspect(t *testing.T, path string, visit func(ast.Node)) {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
	if err != nil {
		t.Fatal(err)
	}
	ast.Inspect(file, func(n ast.Node) bool {
		visit(n)
		return true
	})
}

func goFiles(t *testing.T, dir string, want func(name string) bool) []string {
	t.Helper()
	var files []string
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && strings.HasSuffix(path, ".go") && want(d.Name()) {
			files = append(files, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}
