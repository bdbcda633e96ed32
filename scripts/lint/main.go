// Lint refuses lines that do more than one thing, in the Go files that its arguments name. It skips tests and
// generated files. `make lint` runs it.
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"slices"
	"strings"
	"unicode/utf8"
)

// A line may have maxColumns columns, of which a tab takes tabColumns.
const (
	maxColumns = 140
	tabColumns = 4
)

// The complaints.
const (
	headerAssigns = "a condition's header assigns a field or an element: move the assignment above it"
	headerCalls   = "a condition's header is a bare call: move the call above it"
	manyValues    = "an assignment has three or more separate values: give each its own line"
	longLine      = "a line without a string or a comment has more than 140 columns: break it, or name a part"
)

func main() {
	failed := false
	for _, path := range os.Args[1:] {
		for _, finding := range checkFile(path) {
			fmt.Println(finding)
			failed = true
		}
	}
	if failed {
		os.Exit(1)
	}
}

func checkFile(path string) []string {
	if strings.HasSuffix(path, "_test.go") {
		return nil
	}
	source, err := os.ReadFile(path)
	if err != nil {
		return []string{err.Error()}
	}
	return check(path, string(source))
}

// check returns a finding for each broken rule, as "path:line: complaint".
func check(path, source string) (findings []string) {
	positions := token.NewFileSet()
	file, err := parser.ParseFile(positions, path, source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return []string{err.Error()}
	}
	if ast.IsGenerated(file) {
		return nil
	}
	lineOf := positions.File(file.Pos()).Line
	report := func(line int, complaint string) {
		findings = append(findings, fmt.Sprintf("%s:%d: %s", path, line, complaint))
	}
	for node := range ast.Preorder(file) {
		if complaint := complaintAbout(node); complaint != "" {
			report(lineOf(node.Pos()), complaint)
		}
	}
	hasText := linesWithText(file, lineOf)
	for i, line := range strings.Split(source, "\n") {
		columns := utf8.RuneCountInString(line) + (tabColumns-1)*strings.Count(line, "\t")
		if columns > maxColumns && !hasText[i+1] {
			report(i+1, longLine)
		}
	}
	return findings
}

// complaintAbout returns "" unless a statement does too much.
func complaintAbout(node ast.Node) string {
	switch node := node.(type) {
	case *ast.IfStmt:
		return complaintAboutHeader(node.Init)
	case *ast.SwitchStmt:
		return complaintAboutHeader(node.Init)
	case *ast.TypeSwitchStmt:
		return complaintAboutHeader(node.Init)
	case *ast.AssignStmt:
		if len(node.Rhs) > 2 {
			return manyValues
		}
	}
	return ""
}

// complaintAboutHeader judges the statement before a condition, which may be nil.
func complaintAboutHeader(header ast.Stmt) string {
	var targets []ast.Expr
	switch header := header.(type) {
	case *ast.ExprStmt:
		return headerCalls
	case *ast.AssignStmt:
		targets = header.Lhs
	case *ast.IncDecStmt:
		targets = []ast.Expr{header.X}
	}
	if slices.ContainsFunc(targets, isPartOfAValue) {
		return headerAssigns
	}
	return ""
}

func isPartOfAValue(target ast.Expr) bool {
	_, isVariable := target.(*ast.Ident)
	return !isVariable
}

// linesWithText returns the lines that have a string or a comment.
func linesWithText(file *ast.File, lineOf func(token.Pos) int) map[int]bool {
	lines := map[int]bool{}
	add := func(text ast.Node) {
		for line := lineOf(text.Pos()); line <= lineOf(text.End()); line++ {
			lines[line] = true
		}
	}
	for _, comment := range file.Comments {
		add(comment)
	}
	for node := range ast.Preorder(file) {
		if literal, ok := node.(*ast.BasicLit); ok && literal.Kind == token.STRING {
			add(literal)
		}
	}
	return lines
}
