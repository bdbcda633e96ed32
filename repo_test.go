// Package millrace_test checks rules that apply to the whole repository. Imports must follow the layers, the
// public API must stay small, and every package comment must say what the package decides.
package millrace_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
)

const modulePrefix = "github.com/millrace/millrace/"

// listedPackage is the output of "go list" for one package.
type listedPackage struct {
	ImportPath string
	Doc        string
	Name       string
	GoFiles    []string
	Imports    []string
	Deps       []string
}

// goListOnce runs "go list" only once for all tests, because the command takes seconds.
var goListOnce = sync.OnceValues(exec.Command("go", "list", "-json=ImportPath,Doc,Name,GoFiles,Imports,Deps", "./...").Output)

func listPackages(t *testing.T) []listedPackage {
	t.Helper()
	out, err := goListOnce()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	var pkgs []listedPackage
	for d := json.NewDecoder(bytes.NewReader(out)); ; {
		var p listedPackage
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			return pkgs
		} else if err != nil {
			t.Fatal(err)
		}
		p.ImportPath = strings.TrimPrefix(p.ImportPath, modulePrefix)
		pkgs = append(pkgs, p)
	}
}

// Pure packages only make decisions. They get the time, random numbers and the results of I/O as arguments.
func TestImports_PurePackagesUseNoIOOrClock(t *testing.T) {
	impure := []string{
		"context", "sync", "sync/atomic", "net", "os", "log", "log/slog",
		"math/rand", "math/rand/v2", "crypto/rand", "io/fs", "syscall",
	}
	pure := []string{
		"coordinator/internal/calls", "coordinator/dispatch", "coordinator/election", "coordinator/log/consensus", "worker/session",
		"coordinator/ledger", "coordinator/ledger/batching", "coordinator/ledger/history", "coordinator/ledger/internal/bottleneck",
		"coordinator/ledger/model", "coordinator/ledger/state", "coordinator/ledger/placement", "coordinator/ledger/workers",
		"coordinator/ledger/internal/blame", "coordinator/ledger/internal/verdict",
		"internal/engine/stream/watermark", "internal/engine/stream/autotune", "internal/engine/stream/queue",
		"internal/base/doubling", "internal/base/sqltype", "internal/contract/retries",
	}
	seen := 0
	for _, p := range listPackages(t) {
		if !slices.Contains(pure, p.ImportPath) {
			continue
		}
		seen++
		for _, imported := range p.Imports {
			if p.ImportPath == "coordinator/ledger/state" && imported == "sync" {
				continue // sync.OnceValue builds a constant table at its first use
			}
			if slices.Contains(impure, imported) || strings.Contains(imported, "grpc") {
				t.Errorf("%s is pure and imports %s", p.ImportPath, imported)
			}
		}
		for _, used := range findClockUses(t, p.ImportPath) {
			t.Errorf("%s is pure and uses %s", p.ImportPath, used)
		}
	}
	if seen != len(pure) {
		t.Errorf("%d of the pure packages %v were found", seen, pure)
	}
}

// findClockUses lists the places in a package that use the clock. The types and units of package time are allowed, but
// reading the current time is not.
func findClockUses(t *testing.T, dir string) []string {
	t.Helper()
	clock := []string{"Now", "Since", "Until", "Sleep", "After", "AfterFunc", "NewTimer", "NewTicker", "Tick"}
	var uses []string
	for _, path := range findGoFiles(t, dir, isProductionFile) {
		visitASTNodes(t, path, func(n ast.Node) {
			if s, ok := n.(*ast.SelectorExpr); ok && isPackageIdent(s.X, "time") && slices.Contains(clock, s.Sel.Name) {
				uses = append(uses, "time."+s.Sel.Name)
			}
		})
	}
	return uses
}

// The coordinator never parses data, so it must not depend on the engine or on any file format.
func TestImports_CoordinatorLinksNoDataFormats(t *testing.T) {
	banned := []string{"duckdb", "arrow-go", "parquet", "doublestar"}
	for _, p := range listPackages(t) {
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

// layers lists the folders from top to bottom. A package may import only its own layer and those below it. A
// package belongs to the deepest listed folder that contains it. docs/architecture.md has the picture.
var layers = [][]string{
	{"internal/tests", "scripts"},
	{"cmd", "examples", "millracetest"},
	{"internal/client"},
	{"coordinator", "worker"},
	{"internal/engine"},
	{"internal/cluster"},
	{"internal/storage"},
	{"internal/contract", "api"},
	{"internal/gen", "api/millracev1"},
	{"internal/base"},
}

// bannedImportsByFolder has the rules within and across layers. The packages in a folder must not import the listed ones.
var bannedImportsByFolder = map[string][]string{
	"coordinator":     {"worker", "internal/engine"},
	"worker":          {"coordinator"},
	"internal/engine": {"internal/cluster"},
	// These only show what the public API says.
	"internal/client/view": {"coordinator", "worker", "internal/engine"},
	"internal/client/web":  {"coordinator", "worker", "internal/engine"},
	"internal/client/pool": {"coordinator", "worker", "internal/engine"},
}

// allowedImportsByPackage lists all imports of the engine's lowest packages. The interface of steps must not depend on a
// step, and the text reader must be usable on its own.
var allowedImportsByPackage = map[string][]string{
	"internal/engine/processor":         {"internal/engine/access/sandboxdir", "internal/engine/processor/keystate", "internal/contract", "internal/gen", "api/millracev1", "internal/base/sqlname"},
	"internal/engine/format/textreader": {"internal/base/bom", "internal/base/sqlname", "internal/base/sqltype"},
}

// layerIndex returns a package's index in layers, or -1.
func layerIndex(path string) int {
	found, deepestFolder := -1, ""
	for i, folders := range layers {
		for _, folder := range folders {
			if isWithin(path, folder) && len(folder) > len(deepestFolder) {
				found, deepestFolder = i, folder
			}
		}
	}
	return found
}

// connectorsFolder is the folder that contains the connectors.
const connectorsFolder = "internal/engine/connectors"

// connectorName returns the name of the connector that a package belongs to, or "".
func connectorName(path string) string {
	below, _ := strings.CutPrefix(path, connectorsFolder+"/")
	if below == path {
		return ""
	}
	name, _, _ := strings.Cut(below, "/")
	return name
}

func mayImport(path, imported string) bool {
	// Only its driver imports a connector, except that the worker's agent imports the one for files. So the planner, the
	// coordinator and the command line can only ask for traits. Tests and benchmarks are exempt.
	if name := connectorName(imported); name != "" && name != connectorName(path) && layerIndex(path) > 0 {
		return path == driversFolder+"/"+name || name == "files" && path == "worker/agent"
	}
	for folder, banned := range bannedImportsByFolder {
		if isWithin(path, folder) && isWithinAny(imported, banned) {
			return false
		}
	}
	if only, isStrict := allowedImportsByPackage[path]; isStrict {
		return isWithinAny(imported, only)
	}
	return layerIndex(imported) >= layerIndex(path)
}

// slowCompressionPackages are left to tests, for which they are an independent answer.
var slowCompressionPackages = []string{"compress/flate", "compress/gzip", "compress/zlib"}

func TestImports_FollowLayers(t *testing.T) {
	for _, p := range listPackages(t) {
		if layerIndex(p.ImportPath) < 0 && len(p.GoFiles) > 0 {
			t.Errorf("%s is in no layer", p.ImportPath)
		}
		for _, imported := range p.Imports {
			if own, ok := strings.CutPrefix(imported, modulePrefix); ok && !mayImport(p.ImportPath, own) {
				t.Errorf("%s must not import %s", p.ImportPath, own)
			}
			if slices.Contains(slowCompressionPackages, imported) && layerIndex(p.ImportPath) > 0 {
				t.Errorf("%s imports %s: use github.com/klauspost/%[2]s", p.ImportPath, imported)
			}
		}
	}
}

func TestImports_OnlyDriversImportConnectors(t *testing.T) {
	for _, path := range []string{"internal/engine/planner", "coordinator", "internal/client/cli", "worker/agent", connectorsFolder + "/files"} {
		for _, imported := range []string{connectorsFolder + "/kafka", connectorsFolder + "/postgres/pg"} {
			if mayImport(path, imported) {
				t.Errorf("%s may import %s", path, imported)
			}
		}
	}
}

// driversFolder contains the public packages that link the optional parts of a worker.
const driversFolder = "worker/drivers"

// A program that imports only the core must not pay for a driver's code or libraries.
func TestImports_CoreLinksNoDriver(t *testing.T) {
	pkgs := listPackages(t)
	driverFolders := []string{modulePrefix + driversFolder, modulePrefix + "internal/engine/format/schema"}
	for _, p := range pkgs {
		if isWithin(p.ImportPath, driversFolder) {
			driverFolders = append(driverFolders, p.Imports...)
		}
	}
	libraries := []string{"RoaringBitmap", "duckdb-go", "aws-sdk-go", "azure-sdk", "franz-go", "jackc/pgx", "twmb/avro", "protocompile"}

	for _, core := range []string{"worker", "millracetest"} {
		for _, dep := range dependenciesOf(pkgs, core) {
			if isWithinAny(dep, driverFolders) || slices.ContainsFunc(libraries, func(name string) bool { return strings.Contains(dep, name) }) {
				t.Errorf("%s links %s, which belongs to a driver", core, dep)
			}
		}
	}
}

// The count includes Millrace itself, as "go version -m" does for a user's program.
func TestImports_WorkerLinksAtMost50Modules(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", "-f", "{{with .Module}}{{.Path}}{{end}}", "./worker").Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	modules := slices.Compact(slices.Sorted(strings.FieldsSeq(string(out))))
	if len(modules) > 50 {
		t.Errorf("a Go worker links %d modules, so move the new dependency into a driver: %v", len(modules), modules)
	}
}

func TestImports_CommandLineLinksEveryDriver(t *testing.T) {
	pkgs := listPackages(t)
	for _, p := range pkgs {
		for _, importer := range []string{"cmd/cli", driversFolder + "/all"} {
			isOtherDriver := isWithin(p.ImportPath, driversFolder) && p.ImportPath != importer
			if isOtherDriver && !slices.Contains(dependenciesOf(pkgs, importer), modulePrefix+p.ImportPath) {
				t.Errorf("%s doesn't link %s", importer, p.ImportPath)
			}
		}
	}
}

// dependenciesOf returns the full paths of all packages that one of ours links.
func dependenciesOf(pkgs []listedPackage, path string) []string {
	return pkgs[slices.IndexFunc(pkgs, func(p listedPackage) bool { return p.ImportPath == path })].Deps
}

// The engine only handles data. It must not depend on leases or gRPC, which belong to the worker.
func TestBannedCalls_EngineUsesNoLeasesOrGRPC(t *testing.T) {
	for _, path := range findGoFiles(t, "internal/engine", isProductionFile) {
		visitASTNodes(t, path, func(n ast.Node) {
			if s, ok := n.(*ast.SelectorExpr); ok && (isPackageIdent(s.X, "grpc") || isPackageIdent(s.X, "workpb") && s.Sel.Name == "Lease") {
				t.Errorf("%s uses %s.%s", path, s.X, s.Sel.Name)
			}
		})
	}
}

// The runner emits events, and its callers print them.
func TestBannedCalls_RunnerNeverPrintsOrExits(t *testing.T) {
	printing := map[string][]string{"os": {"Stdout", "Stderr", "Exit"}, "fmt": {"Print", "Printf", "Println"}}
	for _, path := range findGoFiles(t, "internal/client/runner", isProductionFile) {
		visitASTNodes(t, path, func(n ast.Node) {
			for name, members := range printing {
				if s, ok := n.(*ast.SelectorExpr); ok && isPackageIdent(s.X, name) && slices.Contains(members, s.Sel.Name) {
					t.Errorf("%s uses %s.%s", path, name, s.Sel.Name)
				}
			}
		})
	}
}

// A user's program links the packages worker and millracetest, and owns its process. So no package that these import
// may read the arguments, handle signals, exit, or change a setting of the process or of another library.
func TestBannedCalls_LibrariesChangeNoProcessState(t *testing.T) {
	// These libraries change http.DefaultServeMux or gRPC when they are imported.
	intrusive := []string{"net/http/pprof", "expvar", "google.golang.org/grpc/encoding/gzip"}
	forbidden := regexp.MustCompile(`^(os\.(Args|Exit|Chdir|Setenv|Unsetenv)|(signal|flag|grpclog)\.\w+|(debug|slog|log|otel|runtime)\.Set\w+|` +
		`(syscall|unix)\.(Setrlimit|Umask|Prctl)|(compress|encoding|resolver|balancer|arrow)\.Register\w*|http\.(Handle|HandleFunc|DefaultServeMux)|` +
		`duckdb\.SetProcessMemoryLimit|supervisor\.(Run|AttachChild))$`)
	exempt := []string{
		"internal/cluster/supervisor/",                                          // only supervisor.Run and supervisor.AttachChild lead here
		"internal/client/pool/ssh/tunnel.go",                                    // only `millrace worker` opens a tunnel
		"internal/engine/processors/command/sandbox/sockets_linux.go",           // restricts only a thread of its own
		"internal/engine/processors/command/sandbox/landlock/launcher_linux.go", // acts only in a process that the worker has started for it
	}
	pkgs := listPackages(t)
	// Package millracetest imports package worker.
	linked := slices.Concat(dependenciesOf(pkgs, "millracetest"), dependenciesOf(pkgs, driversFolder+"/all"))
	for _, library := range intrusive {
		if slices.Contains(linked, library) {
			t.Errorf("a user's program links %s", library)
		}
	}
	for _, p := range pkgs {
		if p.ImportPath != "millracetest" && !slices.Contains(linked, modulePrefix+p.ImportPath) {
			continue
		}
		for _, path := range findGoFiles(t, p.ImportPath, isProductionFile) {
			if filepath.Dir(path) != p.ImportPath || slices.ContainsFunc(exempt, func(start string) bool { return strings.HasPrefix(path, start) }) {
				continue
			}
			visitASTNodes(t, path, func(n ast.Node) {
				if s, ok := n.(*ast.SelectorExpr); ok && forbidden.MatchString(types.ExprString(s)) {
					t.Errorf("%s uses %s, which belongs in the command line", path, types.ExprString(s))
				}
			})
		}
	}
}

// publicPackages are the Go API. Every other importable package must say in its comment that it is not public.
var publicPackages = []string{"api", "api/millracev1", "cmd/cli", "millracetest", "worker"}

// A driver's package is public too, but only as an import, so it must declare nothing.
func TestPublicAPI_DriversDeclareNothing(t *testing.T) {
	for _, path := range findGoFiles(t, driversFolder, isProductionFile) {
		visitASTNodes(t, path, func(n ast.Node) {
			switch n.(type) {
			case *ast.FuncDecl, *ast.TypeSpec, *ast.ValueSpec:
				t.Errorf("%s has a declaration: move it to the driver's internal package", path)
			}
		})
	}
}

func TestPublicAPI_HasFewImportablePackages(t *testing.T) {
	const maxImportable = 25
	var importable []string
	for _, p := range listPackages(t) {
		if p.Name == "main" || len(p.GoFiles) == 0 || strings.Contains("/"+p.ImportPath+"/", "/internal/") || isWithin(p.ImportPath, driversFolder) {
			continue
		}
		importable = append(importable, p.ImportPath)
		if !slices.Contains(publicPackages, p.ImportPath) && !strings.Contains(packageComment(t, p), "no compatibility promise") {
			t.Errorf(`%s can be imported: move it under internal/, or say "no compatibility promise" in its comment`, p.ImportPath)
		}
	}
	if len(importable) > maxImportable {
		t.Errorf("%d packages can be imported, want at most %d: %v", len(importable), maxImportable, importable)
	}
}

// Every exported name of package api is a compatibility promise. A name that the API reference doesn't mention
// belongs under internal/.
func TestPublicAPI_ReferenceListsEveryExportedName(t *testing.T) {
	code := strings.Join(regexp.MustCompile("`[^`\n]+`").FindAllString(readFile(t, "docs/reference/api.md"), -1), " ")
	// The methods of standard interfaces need no documentation.
	documented := append(regexp.MustCompile(`\w+`).FindAllString(code, -1), "String", "Read", "WriteTo", "GRPCStatus")
	for _, path := range findGoFiles(t, "api", isProductionFile) {
		if filepath.Dir(path) != "api" {
			continue
		}
		visitASTNodes(t, path, func(n ast.Node) {
			var names []*ast.Ident
			switch n := n.(type) {
			case *ast.FuncDecl:
				if n.Recv == nil || ast.IsExported(strings.TrimPrefix(types.ExprString(n.Recv.List[0].Type), "*")) {
					names = append(names, n.Name)
				}
			case *ast.TypeSpec:
				names = append(names, n.Name)
			case *ast.ValueSpec:
				names = n.Names
			}
			for _, name := range names {
				if name.IsExported() && !slices.Contains(documented, name.Name) {
					t.Errorf("%s exports %s: describe it in docs/reference/api.md, or make it internal", path, name)
				}
			}
		})
	}
}

// Examples must import only public packages, because a user's module can import nothing else.
func TestPublicAPI_ExamplesImportOnlyPublicPackages(t *testing.T) {
	for _, p := range listPackages(t) {
		for _, imported := range p.Imports {
			own, ok := strings.CutPrefix(imported, modulePrefix)
			if ok && isWithin(p.ImportPath, "examples") && !slices.Contains(publicPackages, own) && !isWithin(own, driversFolder) {
				t.Errorf("%s imports %s, which is not public", p.ImportPath, own)
			}
		}
	}
}

// packageComment returns a package's comment as one line.
func packageComment(t *testing.T, p listedPackage) string {
	t.Helper()
	var words []string
	for _, name := range p.GoFiles {
		file, err := parser.ParseFile(token.NewFileSet(), filepath.Join(p.ImportPath, name), nil, parser.PackageClauseOnly|parser.ParseComments)
		if err != nil {
			t.Fatal(err)
		}
		words = append(words, strings.Fields(file.Doc.Text())...)
	}
	return strings.Join(words, " ")
}

func isWithinAny(path string, folders []string) bool {
	return slices.ContainsFunc(folders, func(folder string) bool { return isWithin(path, folder) })
}

// isWithin reports whether path is folder, or lies below it.
func isWithin(path, folder string) bool { return strings.HasPrefix(path+"/", folder+"/") }

func TestPackageComments_ExistForEveryPackage(t *testing.T) {
	for _, p := range listPackages(t) {
		if p.Doc == "" && p.Name != "main" && !strings.HasSuffix(p.ImportPath, "v1") && len(p.GoFiles) > 0 {
			t.Errorf("%s has no package comment", p.ImportPath)
		}
	}
}

// A protocol's invariants name the tests, scripts and planted bugs that check them. Each of these must exist.
func TestPackageComments_InvariantsNameExistingTests(t *testing.T) {
	var tests strings.Builder
	for _, path := range findGoFiles(t, ".", func(name string) bool { return strings.HasSuffix(name, "_test.go") }) {
		tests.WriteString(readFile(t, path))
	}
	bugs := readFile(t, "internal/tests/sim/testdata/bugs.txt") + readFile(t, "coordinator/log/consensus/planted_test.go")
	exists := map[string]func(name string) bool{
		`\b(Test[A-Z]\w+)`: func(name string) bool { return strings.Contains(tests.String(), "func "+name+"(") },
		`"([^"]+)"`:        func(name string) bool { return strings.Contains(bugs, name) },
		`([\w-]+\.txt)`: func(name string) bool {
			_, err := os.Stat("coordinator/ledger/testdata/" + name)
			return err == nil || name == "bugs.txt"
		},
	}
	protocols := 0
	for _, p := range listPackages(t) {
		_, invariants, found := strings.Cut(packageComment(t, p), " Invariants")
		if !found {
			continue
		}
		protocols++
		invariants, _, _ = strings.Cut(invariants, "After a crash")
		for pattern, isThere := range exists {
			for _, name := range regexp.MustCompile(pattern).FindAllStringSubmatch(invariants, -1) {
				if !isThere(name[1]) {
					t.Errorf("the invariants of %s name %s, which doesn't exist", p.ImportPath, name[0])
				}
			}
		}
	}
	if protocols == 0 {
		t.Error("no package states its invariants")
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// Workers must open a job's files through package dataroots or sandboxdir. These packages stay within their folders,
// and never block on a named pipe.
func TestBannedCalls_JobFilesOpenOnlyViaDataRoots(t *testing.T) {
	opens := []string{"Open", "Openat", "OpenFile", "OpenRoot", "OpenInRoot", "DirFS", "ReadFile", "ReadDir", "Create", "WriteFile"}
	// These are exempt because they open only the worker's own files.
	exempt := []string{
		"access/dataroots/", "access/sandboxdir/", "access/temp/", "source/remoteparquet/", "server/",
		"agent/stream.go", "agent/store_privacy.go", "processors/function/extsort/spill_run.go",
		"processors/command/sandbox/cgroup.go", "processors/command/process_linux.go", "source/table_copy.go", "agent/side_tables.go", "agent/usage.go",
		"processors/command/per_item.go", "processors/command/per_item_input.go", "processors/command/process_terminate_linux.go", "processors/command/warm_pool.go",
		"processors/command/process_orphan_killer_linux.go", "processors/command/sandbox/etc_copy.go",
		"processors/command/sandbox/landlock/ruleset_linux.go", "processors/command/gpu/driver.go",
		"planner/stream_format.go", "processors/sql/planner.go", "processors/python/environment_files.go", "access/netpolicy/access.go",
	}
	// Only the command line follows imports, or a worker that runs only its own user's jobs.
	exempt = append(exempt, "processors/python/pyimports/imports.go")
	exempt = append(exempt, "processors/python/pyimports/selection.go")
	exempt = append(exempt, "processors/python/pyimports/python_path.go")
	for _, path := range append(findGoFiles(t, "worker", isProductionFile), findGoFiles(t, "internal/engine", isProductionFile)...) {
		name := strings.TrimPrefix(strings.TrimPrefix(path, "worker/"), "internal/engine/")
		if slices.ContainsFunc(exempt, func(start string) bool { return strings.HasPrefix(name, start) }) {
			continue
		}
		visitASTNodes(t, path, func(n ast.Node) {
			s, ok := n.(*ast.SelectorExpr)
			if ok && slices.Contains(opens, s.Sel.Name) && (isPackageIdent(s.X, "os") || isPackageIdent(s.X, "syscall") || isPackageIdent(s.X, "unix")) {
				t.Errorf("%s uses %s.%s: use package dataroots or sandboxdir, or exempt the file if no job controls the path", path, s.X, s.Sel.Name)
			}
		})
	}
}

// Millrace opens DuckDB only through duckdb.Open, which locks it down, and never turns off a security setting.
func TestBannedCalls_DuckDBOpensOnlyLockedDown(t *testing.T) {
	const folder = "internal/engine/duckdb/"
	only := map[string][]string{ // the files in which each pattern may occur
		`duckdb-go`:                    {folder},
		`bindings\.(Open|GetOrCreate)`: {folder + "startup/"},
		`startup\.Open\b`:              {folder + "native/open.go"},
		`OpenUnrestricted`:             {folder + "native/open.go", folder + "driver.go"},
		`Skip(Lock|Checks)\.[^L]`:      nil,
		`json_deserialize_sql`:         {"internal/engine/planner/sqlsplit/print.go"},
	}
	for _, path := range findGoFiles(t, ".", isProductionFile) {
		source := readFile(t, path)
		for pattern, allowed := range only {
			isAllowed := slices.ContainsFunc(allowed, func(start string) bool { return strings.HasPrefix(path, start) })
			if !isAllowed && !isWithin(path, "scripts") && regexp.MustCompile(pattern).MatchString(source) {
				t.Errorf("%s has %s, which belongs only in %q", path, pattern, allowed)
			}
		}
	}
}

// Names must be compared with package sqlname. Package strings treats Ö and ö as the same letter when it ignores
// case, but DuckDB doesn't.
func TestBannedCalls_NamesAreComparedWithSQLName(t *testing.T) {
	// These files ignore the case of values or keywords, not of names.
	exempt := []string{
		"internal/engine/format/textreader/detect_header.go",
		"internal/engine/format/textreader/detect_markers.go",
		"internal/engine/format/textreader/detect_uncertainty.go",
	}
	for function, folders := range map[string][]string{
		"EqualFold": {"api", "internal/engine"},
		"ToLower":   {"internal/engine/planner", "internal/engine/format", "internal/engine/processors/sql"},
	} {
		for _, folder := range folders {
			for _, path := range findGoFiles(t, folder, isProductionFile) {
				if function == "ToLower" && slices.Contains(exempt, path) {
					continue
				}
				if strings.Contains(readFile(t, path), "strings."+function) {
					t.Errorf("%s uses strings.%s: use package sqlname", path, function)
				}
			}
		}
	}
}

// In the public contract, a new field or value goes to the end of its message or enum, and gets the next number. The
// numbers of deleted fields are reserved, and are skipped.
func TestProto_PublicFieldsAreNumberedInOrder(t *testing.T) {
	declaration := regexp.MustCompile(`(?ms)^(message|enum) (\w+) \{\n.*?^\}`)
	number := regexp.MustCompile(`(?m)^ +\w[^=]* = (\d+)`)
	reservation := regexp.MustCompile(`(?m)^ +reserved [\d, ]+;`)
	files, _ := filepath.Glob("proto/millrace/v1/*.proto")
	declarations := 0
	for _, path := range files {
		for _, d := range declaration.FindAllStringSubmatch(readFile(t, path), -1) {
			declarations++
			reserved := regexp.MustCompile(`\d+`).FindAllString(reservation.FindString(d[0]), -1)
			next := map[string]int{"message": 1, "enum": 0}[d[1]]
			for _, n := range number.FindAllStringSubmatch(d[0], -1) {
				for slices.Contains(reserved, strconv.Itoa(next)) {
					next++
				}
				if n[1] != strconv.Itoa(next) {
					t.Errorf("%s in %s has the number %s in place of %d", d[2], path, n[1], next)
				}
				next++
			}
		}
	}
	if declarations == 0 {
		t.Fatal("no message was found")
	}
}

// Code must not compare proto enums by order, because a new value gets the next number regardless of its meaning.
func TestProto_EnumsAreNeverComparedByOrder(t *testing.T) {
	// The pattern also matches the short names that package model defines for two enums.
	constant := regexp.MustCompile(`^((\w+\.)?[A-Z][a-z]\w*_[A-Z]+_[A-Z0-9_]+|model\.(Kind|Class)[A-Z]\w*)$`)
	for _, path := range findGoFiles(t, ".", func(name string) bool { return !strings.HasSuffix(name, ".pb.go") }) {
		visitASTNodes(t, path, func(n ast.Node) {
			var ordered []ast.Expr
			switch n := n.(type) {
			case *ast.BinaryExpr:
				if slices.Contains([]token.Token{token.LSS, token.LEQ, token.GTR, token.GEQ}, n.Op) {
					ordered = []ast.Expr{n.X, n.Y}
				}
			case *ast.CallExpr:
				if f, ok := n.Fun.(*ast.Ident); ok && (f.Name == "min" || f.Name == "max") {
					ordered = n.Args
				}
			}
			for _, e := range ordered {
				if name := types.ExprString(e); constant.MatchString(name) {
					t.Errorf("%s relies on the number of %s: name the values, or ask a table such as internal/contract/formats", path, name)
				}
			}
		})
	}
}

// isProductionFile reports whether a Go file is part of the binary, and not a test.
func isProductionFile(name string) bool { return !strings.HasSuffix(name, "_test.go") }

func isPackageIdent(e ast.Expr, name string) bool {
	id, ok := e.(*ast.Ident)
	return ok && id.Name == name
}

// parsedFiles lets the tests share the syntax trees, by path. None of these tests is parallel.
var parsedFiles = map[string]*ast.File{}

func visitASTNodes(t *testing.T, path string, visit func(ast.Node)) {
	t.Helper()
	if parsedFiles[path] == nil {
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		parsedFiles[path] = file
	}
	ast.Inspect(parsedFiles[path], func(n ast.Node) bool {
		visit(n)
		return true
	})
}

func findGoFiles(t *testing.T, dir string, want func(name string) bool) []string {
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
