package cli

import (
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// Every limit in docs/reference/settings.md has the value that the code gives it.
func TestDocs_LimitsMatchCode(t *testing.T) {
	code := parseProjectAssignments(t)
	known := 0
	for line := range strings.Lines(readTextFile(t, settingsPagePath)) {
		cells := strings.Split(strings.TrimSpace(line), " | ")
		if len(cells) != 3 {
			continue // not a row of a table of limits
		}
		for name := range strings.FieldsFuncSeq(cells[2], func(r rune) bool { return strings.ContainsRune("`, |", r) }) {
			if !strings.Contains(name, ".") {
				continue // a name without a dot is a flag, and not a Go name
			}
			known++
			expr, err := parser.ParseExpr(quantityToGoExpr.Replace(cells[1]))
			documented, actual := code.evalConstant("time", expr), code.firstConstantValue(name)
			if err != nil || !equalConstants(documented, actual) {
				t.Errorf("%s: the table says %s (%v), the code %v", name, cells[1], documented, actual)
			}
		}
	}
	if known < 15 {
		t.Errorf("only %d rows name their setting", known)
	}
}

func equalConstants(x, y constant.Value) bool {
	return x != nil && y != nil && constant.Compare(x, token.EQL, y)
}

// quantityToGoExpr turns a number with its unit, such as "5 min", into a Go expression.
var quantityToGoExpr = strings.NewReplacer(",", "", " %", " * 0.01", " ", " * ")

// unitConstantsSource declares the units that the tables and the code use.
const unitConstantsSource = `package time
const (
	Millisecond, Second, Minute, Hour = 1e6, 1e9, 60 * Second, 60 * Minute
	ms, s, min, h, d = Millisecond, Second, Minute, Hour, 24 * Hour
	KiB, MiB, GiB = 1 << 10, 1 << 20, 1 << 30
)`

// assignmentsByName maps `package.name` to the expressions that the code assigns to that name. An assignment can be a
// declaration, a field in a composite literal, or the default in `cmp.Or(c.name, value)`.
type assignmentsByName map[string][]ast.Expr

// parseProjectAssignments parses every Go file except tests.
func parseProjectAssignments(t *testing.T) assignmentsByName {
	t.Helper()
	code := assignmentsByName{}
	code.addFile(t, "units", unitConstantsSource)
	err := filepath.WalkDir("../../..", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		code.addFile(t, path, nil)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return code
}

func (a assignmentsByName) addFile(t *testing.T, path string, text any) {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), path, text, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	ast.Inspect(file, func(n ast.Node) bool {
		a.addNode(file.Name.Name, n)
		return true
	})
}

func (a assignmentsByName) addNode(pkg string, n ast.Node) {
	switch n := n.(type) {
	case *ast.ValueSpec:
		for i, value := range n.Values {
			a.addAssignment(pkg, n.Names[i], value)
		}
	case *ast.KeyValueExpr:
		a.addAssignment(pkg, n.Key, n.Value)
	case *ast.CallExpr:
		if called, ok := n.Fun.(*ast.SelectorExpr); ok && called.Sel.Name == "Or" && len(n.Args) == 2 {
			a.addAssignment(pkg, n.Args[0], n.Args[1])
		}
	}
}

// addAssignment records an assignment. It ignores assignments that only copy another variable, such as `Limit:
// c.Limit`.
func (a assignmentsByName) addAssignment(pkg string, to, value ast.Expr) {
	if name := unqualifiedName(to); name != "" && name != unqualifiedName(value) {
		a[pkg+"."+name] = append(a[pkg+"."+name], value)
	}
}

func unqualifiedName(expr ast.Expr) string {
	switch expr := expr.(type) {
	case *ast.Ident:
		return expr.Name
	case *ast.SelectorExpr:
		return expr.Sel.Name
	}
	return ""
}

// firstConstantValue returns the first constant that is assigned to a name, or nil.
func (a assignmentsByName) firstConstantValue(name string) constant.Value {
	pkg, _, _ := strings.Cut(name, ".")
	assigned := a[name]
	defer func() { a[name] = assigned }()
	a[name] = nil // ends the recursion if the name refers to itself
	for _, expr := range assigned {
		if value := a.evalConstant(pkg, expr); value != nil {
			return value
		}
	}
	return nil
}

// evalConstant evaluates an expression that appears in the given package. It returns nil if the expression is not
// constant.
func (a assignmentsByName) evalConstant(pkg string, expr ast.Expr) constant.Value {
	switch expr := expr.(type) {
	case *ast.BasicLit:
		return constant.MakeFromLiteral(expr.Value, expr.Kind, 0)
	case *ast.ParenExpr:
		return a.evalConstant(pkg, expr.X)
	case *ast.Ident:
		return a.firstConstantValue(pkg + "." + expr.Name)
	case *ast.SelectorExpr:
		return a.firstConstantValue(types.ExprString(expr))
	case *ast.UnaryExpr:
		return applyConstantOp(expr.Op, constant.MakeInt64(0), a.evalConstant(pkg, expr.X))
	case *ast.BinaryExpr:
		return applyConstantOp(expr.Op, a.evalConstant(pkg, expr.X), a.evalConstant(pkg, expr.Y))
	}
	return nil
}

func applyConstantOp(op token.Token, x, y constant.Value) constant.Value {
	switch {
	case x == nil || y == nil:
		return nil
	case op == token.SHL:
		n, _ := constant.Uint64Val(y)
		return constant.Shift(x, op, uint(n))
	case slices.Contains([]token.Token{token.ADD, token.SUB, token.MUL}, op):
		return constant.BinaryOp(x, op, y)
	}
	return nil
}
