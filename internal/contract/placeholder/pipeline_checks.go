package placeholder

import (
	"fmt"
	"path"
	"slices"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

// This file writes the shell code that decides whether one program of a pipeline has failed. pipelines.go inserts it.

// The checks may stand between backquotes or be passed to find -exec, so they contain no quotes, backslashes or braces.
const (
	// exitIfReaderStopped ends a check if the next program has stopped reading. A program that writes to a closed pipe
	// may exit with any status (Python uses 1 or 120), so the check examines the pipe instead. As long as the check holds
	// the pipe open, a reader can't reach the end of its input, so a reader that is gone has stopped by its own choice.
	//
	// The check looks for a process whose standard input is the pipe. If there is one, it looks again after a pause,
	// which gives a reader such as head the time to finish with the data that it has received. If /proc shows none, a
	// write settles the question. That write comes last because a reader that is hidden from /proc would receive the
	// byte, although the invocation then fails anyway.
	exitIfReaderStopped = `trap : PIPE; set +efx; for _millrace_pause in 0.1 0; do _millrace_reader=; [ $_millrace_status = 141 ] || ` +
		`for _millrace_fd in /proc/[0-9]*/fd/0; do [ $_millrace_fd -ef /dev/fd/1 ] && _millrace_reader=1; done; ` +
		`[ $_millrace_reader ] || break; sleep $_millrace_pause 2>/dev/null; done; ` +
		`[ $_millrace_reader ] || [ -f /dev/fd/1 ] || printf %%1s 2>/dev/null || exit %s; `

	// reportFailure kills the script if a program such as sudo has closed the descriptor, or the script has reused it.
	reportFailure = `[ -p /dev/fd/%[1]d ] && echo $_millrace_status %[2]s >&%[1]d || ` +
		`( echo a program in a pipeline exited with status $_millrace_status: %[2]s >&2; kill -s USR1 $$ )`
)

// writerCheck returns the check for a command that writes to a pipe. Unless keepsStatus is set, a command that hasn't
// failed gets the status 0, because --shell=bash sets pipefail for the pipelines that the script tests.
func (f *pipelineFinder) writerCheck(stmt *syntax.Stmt, okStatuses []uint32, keepsStatus bool) string {
	harmless := "0"
	if keepsStatus {
		harmless = "$_millrace_status"
	}

	check := "_millrace_status=$?; " + exitOnStatuses(f.harmlessStatuses(stmt), harmless) + exitOnStatuses(okStatuses, "$_millrace_status")
	return check + fmt.Sprintf(exitIfReaderStopped, harmless) + f.report(stmt)
}

// programCheck returns the check for a program that must keep its status, such as the last one of a pipeline.
func (f *pipelineFinder) programCheck(stmt *syntax.Stmt, mayBePiped bool) string {
	check := "_millrace_status=$?; " + exitOnStatuses(slices.Concat(f.harmlessStatuses(stmt), f.okStatuses), "$_millrace_status")
	if mayBePiped {
		check += fmt.Sprintf(exitIfReaderStopped, "$_millrace_status")
	}
	return check + f.report(stmt)
}

func (f *pipelineFinder) harmlessStatuses(stmt *syntax.Stmt) []uint32 {
	if f.answersWithStatusOne(stmt.Cmd, nil) {
		return []uint32{0, 1}
	}
	return []uint32{0}
}

// exitOnStatuses returns shell code that exits with the given result if the program had one of the statuses.
func exitOnStatuses(statuses []uint32, result string) (code string) {
	for _, status := range statuses {
		code += fmt.Sprintf("[ $_millrace_status = %d ] && exit %s; ", status, result)
	}
	return code
}

func (f *pipelineFinder) report(stmt *syntax.Stmt) string {
	name := ""
	if call, ok := stmt.Cmd.(*syntax.CallExpr); ok && len(call.Args) > 0 {
		name = printableProgramName(call.Args[0].Lit())
	}
	return fmt.Sprintf(reportFailure, PipelineReportFD, name) + "; exit $_millrace_status"
}

// printableProgramName returns a name if it is short and needs no quotes, and "" otherwise.
func printableProgramName(name string) string {
	if len(name) > 100 || strings.ContainsFunc(name, needsShellQuoting) {
		return ""
	}
	return name
}

// searchProgramPattern matches the programs for which status 1 means "no match" or "the files differ".
var searchProgramPattern = lazyPattern(`^(\w*grep|rg|ag|ack|(|z|bz|xz|lz|zstd|s|color)(diff|cmp)|diff3)$`)

// answersWithStatusOne reports whether the status of a command may come from a program such as grep, or from a test, as
// in `for f in *; do [ -f "$f" ] && echo "$f"; done`. The callers are the functions that lead to the command.
func (f *pipelineFinder) answersWithStatusOne(command syntax.Command, callers []string) bool {
	endsSo := func(list ...*syntax.Stmt) bool {
		return len(list) > 0 && (list[len(list)-1].Negated || f.answersWithStatusOne(list[len(list)-1].Cmd, callers))
	}

	switch c := command.(type) {
	case *syntax.TestClause, *syntax.ArithmCmd:
		return true
	case *syntax.BinaryCmd:
		return endsSo(c.Y) || c.Op == syntax.AndStmt && endsSo(c.X)
	case *syntax.Block:
		return endsSo(c.Stmts...)
	case *syntax.Subshell:
		return endsSo(c.Stmts...)
	case *syntax.ForClause:
		return endsSo(c.Do...)
	case *syntax.WhileClause:
		return endsSo(c.Do...)
	case *syntax.IfClause:
		return endsSo(c.Then...) || c.Else != nil && f.answersWithStatusOne(c.Else, callers)
	case *syntax.CaseClause:
		return slices.ContainsFunc(c.Items, func(item *syntax.CaseItem) bool { return endsSo(item.Stmts...) })
	case *syntax.CallExpr:
		words := unquotedTexts(f.unquoteWords(c))
		if len(words) > 0 && f.functions[words[0]] != nil && !slices.Contains(callers, words[0]) {
			callers = append(slices.Clone(callers), words[0])
			return endsSo(f.functions[words[0]])
		}
		return isSearchOrTest(words)
	}
	return false
}

// isSearchOrTest is like answersWithStatusOne, for a simple command.
func isSearchOrTest(command []string) bool {
	if len(command) == 0 {
		return false
	}
	if at := shellScriptArgIndex(command); at > 0 {
		file := parseInAnyDialect(command[at])
		return file != nil && (&pipelineFinder{script: command[at]}).answersWithStatusOne(&syntax.Block{Stmts: file.Stmts}, nil)
	}
	if at := wrappedProgramIndex(command); at > 0 {
		return isSearchOrTest(command[at:])
	}

	switch name := path.Base(command[0]); name {
	case "[", "test":
		return true
	case "command", "exec", "git":
		return isSearchOrTest(argsAfterOptions(command[1:], "Cc"))
	default:
		return searchProgramPattern().MatchString(name)
	}
}
