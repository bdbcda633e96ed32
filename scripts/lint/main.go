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

// A line may have maxColumns columns, of which a tab takes tabWidth.
const (
	maxColumns = 140
	tabWidth   = 4
)

// The messages of the findings.
const (
	msgAssignmentInHeader    = "a condition's header assigns a field or an element: move the assignment above it"
	msgCallInHeader          = "a condition's header is a bare call: move the call above it"
	msgTooManyAssignedValues = "an assignment has three or more separate values: give each its own line"
	msgLineTooLong           = "a line without a string or a comment has more than 140 columns: break it, or name a part"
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
	return checkSource(path, string(source))
}

// checkSource returns a finding for each broken rule, as "path:line: complaint".
func checkSource(path, source string) (findings []string) {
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
		if complaint := statementViolation(node); complaint != "" {
			report(lineOf(node.Pos()), complaint)
		}
	}

	hasText := linesWithStringOrComment(file, lineOf)
	for i, line := range strings.Split(source, "\n") {
		columns := utf8.RuneCountInString(line) + (tabWidth-1)*strings.Count(line, "\t")
		if columns > maxColumns && !hasText[i+1] {
			report(i+1, msgLineTooLong)
		}
	}
	return findings
}

// statementViolation returns "" unless a statement does too much.
func statementViolation(node ast.Node) string {
	switch node := node.(type) {
	case *ast.IfStmt:
		return initStatementViolation(node.Init)
	case *ast.SwitchStmt:
		return initStatementViolation(node.Init)
	case *ast.TypeSwitchStmt:
		return initStatementViolation(node.Init)
	case *ast.AssignStmt:
		if len(node.Rhs) > 2 {
			return msgTooManyAssignedValues
		}
	}
	return ""
}

// initStatementViolation checks the statement before a condition, which may be nil.
func initStatementViolation(header ast.Stmt) string {
	var targets []ast.Expr
	switch header := header.(type) {
	case *ast.ExprStmt:
		return msgCallInHeader
	case *ast.AssignStmt:
		targets = header.Lhs
	case *ast.IncDecStmt:
		targets = []ast.Expr{header.X}
	}

	if slices.ContainsFunc(targets, isFieldOrElement) {
		return msgAssignmentInHeader
	}
	return ""
}

func isFieldOrElement(target ast.Expr) bool {
	_, isVariable := target.(*ast.Ident)
	return !isVariable
}

// linesWithStringOrComment returns the lines that have a string or a comment.
func linesWithStringOrComment(file *ast.File, lineOf func(token.Pos) int) map[int]bool {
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
