package placeholder

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

// A shell reports only the status of a pipeline's last program, so `zcat damaged.gz | wc -l` succeeds. pipefail is no
// remedy, because dash lacks it, and because it fails correct commands such as `sort | head -1`. This file therefore
// rewrites a script just before it runs, so that each program of a pipeline reports its own failure:
//
//	( trap 'CHECK' EXIT; zcat damaged.gz ) | wc -l
//
// The shell forks for each program of a pipeline anyway, and CHECK starts no process unless the status is unusual. It
// writes a failure to the descriptor PipelineReportFD, which the script's redirections don't affect. The rewrite only
// inserts text and adds no line, so the shell's messages keep their line numbers.

// PipelineReportFD is the descriptor on which a rewritten script reports failures. It must be a pipe. The sandboxes use
// the lower numbers, dash accepts only one digit, and scripts commonly use 9 for flock.
const PipelineReportFD = 8

// PipelineFailure is a program that has failed in a pipeline.
type PipelineFailure struct {
	// Program is the program's name. It is empty for a loop or a group, and if the script computes the name.
	Program string
	// Status is the exit status as a shell reports it.
	Status int
}

// ParsePipelineReport returns the first failure in the text that a script has written to PipelineReportFD, or nil.
func ParsePipelineReport(report string) *PipelineFailure {
	line, _, _ := strings.Cut(report, "\n")
	number, program, _ := strings.Cut(line, " ")
	status, err := strconv.ParseUint(number, 10, 8)
	if err != nil {
		return nil
	}
	return &PipelineFailure{Program: printableProgramName(program), Status: int(status)}
}

// CheckPipelines rewrites the scripts of the shells in a command, and reports whether any script has changed. If shell
// is true, the user wrote only the script, which is the last argument. okStatuses lists the statuses besides 0 that the
// job accepts.
func CheckPipelines(argv []string, shell bool, okStatuses []uint32) (_ []string, changed bool) {
	at, program := findScript(argv)
	if at == 0 {
		return argv, false
	}

	context := pipelineContext{endsScript: true, keepsStatus: !shell && slices.ContainsFunc(argv[:at], mentionsPipefail)}
	insertions := findPipelineChecks(argv[at], program, okStatuses, context)
	if len(insertions) == 0 {
		return argv, false
	}

	var script strings.Builder
	done := 0
	for _, in := range insertions {
		script.WriteString(argv[at][done:in.offset] + in.text)
		done = in.offset
	}
	return slices.Concat(argv[:at], []string{script.String() + argv[at][done:]}, argv[at+1:]), true
}

func mentionsPipefail(text string) bool { return strings.Contains(text, "pipefail") }

// findScript returns the index of the script in a command such as `timeout 5 sh -c SCRIPT`, and the shell that runs it.
// The index is 0 if there is no script, or if a program such as ssh parses it again before the shell receives it.
func findScript(command []string) (at int, shell string) {
	for i := 0; i < len(command) && !neverExecutesArguments(command[0]); i++ {
		if at := shellScriptArgIndex(command[i:]); at > 0 {
			return i + at, command[i]
		}
		if len(argumentsParsedAsCode(command[i:], i == 0)) > 0 || path.Base(command[i]) == "systemd-run" {
			break
		}
	}
	return 0, ""
}

// insertion is text to insert into a script, before the byte at an offset.
type insertion struct {
	offset int
	text   string
}

// pipelineContext describes what a script does with the status and the output of one of its commands.
type pipelineContext struct {
	isTested    bool // the script handles a failure, as with if, || or !
	guardsNext  bool // the status decides whether the right side of && runs
	endsScript  bool // the status becomes that of the script
	mayBePiped  bool // the output may go to a program that stops reading
	keepsStatus bool // the user has asked for pipefail, which must see the real statuses
	isExcused   bool // the status becomes that of a pipeline's group or loop, whose status 1 is taken for grep's
}

// pipelineFinder collects the insertions for one script.
type pipelineFinder struct {
	script     string
	shell      string
	okStatuses []uint32
	functions  map[string]*syntax.Stmt
	// uses describes, for each function, what the script does with its status in at least one place.
	uses       map[string]pipelineContext
	insertions []insertion
}

// findPipelineChecks returns the insertions for a script, in order. It returns none if the script doesn't parse.
func findPipelineChecks(script, shell string, okStatuses []uint32, context pipelineContext) []insertion {
	if !strings.Contains(script, "|") && !context.isExcused {
		return nil
	}
	// Try the shell's own dialect first, because `time` is a keyword in bash but a program in dash.
	file, err := parseScript(script, traitsOfShell(shell).dialects[0])
	if err != nil {
		file = parseInAnyDialect(script)
	}
	if file == nil {
		return nil
	}

	f := &pipelineFinder{
		script: script, shell: shell, okStatuses: okStatuses,
		functions: map[string]*syntax.Stmt{}, uses: map[string]pipelineContext{},
	}
	for node := range syntax.Preorder(file) {
		switch n := node.(type) {
		case *syntax.FuncDecl:
			if n.Name != nil {
				f.functions[n.Name.Value] = n.Body
			}
		case *syntax.CallExpr:
			setsOptions := len(n.Args) > 0 && slices.Contains([]string{"set", "shopt", "setopt"}, n.Args[0].Lit())
			if setsOptions && slices.ContainsFunc(unquotedTexts(f.unquoteWords(n)), mentionsPipefail) {
				context.keepsStatus = true
			}
		case *syntax.BinaryCmd:
			if _, isTimed := n.Y.Cmd.(*syntax.TimeClause); isTimed && isPipe(n) && shellName(shell) == "bash" {
				return f.findWithEscapedWord(int(n.Y.Cmd.Pos().Offset()), context)
			}
		}
	}

	// A function is defined before the call that tests it, so repeat the search until it finds no further such call.
	for known := map[string]pipelineContext(nil); known == nil || !maps.Equal(known, f.uses); {
		known = maps.Clone(f.uses)
		f.insertions = nil
		f.visitList(file.Stmts, context)
	}
	slices.SortStableFunc(f.insertions, func(a, b insertion) int { return cmp.Compare(a.offset, b.offset) })
	return f.insertions
}

// findWithEscapedWord is findPipelineChecks with a backslash before the word at an offset. After a pipe, bash takes
// `time` for a program, but the parser takes it for the keyword, and so would bash inside the check's subshell.
func (f *pipelineFinder) findWithEscapedWord(offset int, context pipelineContext) []insertion {
	found := findPipelineChecks(f.script[:offset]+`\`+f.script[offset:], f.shell, f.okStatuses, context)
	later := 0
	for i := range found {
		if found[i].offset > offset {
			found[i].offset--
		} else {
			later++
		}
	}
	return slices.Insert(found, later, insertion{offset, `\`})
}

// visitList visits commands that run one after another.
func (f *pipelineFinder) visitList(list []*syntax.Stmt, context pipelineContext) {
	for i, stmt := range list {
		own := context
		if i+1 < len(list) && !f.passesStatusOn(list[i+1]) {
			own.isTested = own.isTested || readsPreviousStatus(list[i+1])
			own.endsScript = false
			own.guardsNext = false
			own.isExcused = false
		}
		f.visit(stmt, own)
	}
}

// passesStatusOn reports whether a command is `exit $?` or `return $?`, which doesn't handle a failure.
func (f *pipelineFinder) passesStatusOn(stmt *syntax.Stmt) bool {
	return stmt.Cmd != nil && passesStatusOnPattern().MatchString(f.script[stmt.Cmd.Pos().Offset():])
}

var passesStatusOnPattern = lazyPattern(`^(exit|return)[ \t]+"?\$(\?|\{\?\})`)

// readsPreviousStatus reports whether a command uses $? or PIPESTATUS before it runs anything that changes them.
func readsPreviousStatus(stmt *syntax.Stmt) bool {
	for node := range syntax.Preorder(stmt) {
		if p, ok := node.(*syntax.ParamExp); ok && p.Param != nil && slices.Contains([]string{"?", "PIPESTATUS", "pipestatus"}, p.Param.Value) {
			return true
		}
		if inner, ok := node.(*syntax.Stmt); ok && inner.Pos().After(stmt.Pos()) && stmt.Cmd != nil {
			if _, isSimple := stmt.Cmd.(*syntax.CallExpr); !isSimple {
				return readsPreviousStatus(inner)
			}
		}
	}
	return false
}

func (f *pipelineFinder) visit(stmt *syntax.Stmt, context pipelineContext) {
	context.isTested = context.isTested || stmt.Negated
	if stmt.Background {
		// A script that uses $! knows a pipeline by the PID of its last program, which must therefore stay as it is.
		context.guardsNext = strings.Contains(f.script, "$!") || strings.Contains(f.script, "${!}")
		context.endsScript = false
		context.isExcused = false
	}
	tested := context
	tested.isTested = true
	for _, redirect := range stmt.Redirs {
		f.visitChildren(redirect, context)
	}

	switch c := stmt.Cmd.(type) {
	case nil:
	case *syntax.BinaryCmd:
		f.visitBinary(c, context)
	case *syntax.Block:
		f.visitList(c.Stmts, context)
	case *syntax.Subshell:
		f.visitList(c.Stmts, context)
	case *syntax.IfClause:
		for ; c != nil; c = c.Else {
			f.visitList(c.Cond, tested)
			f.visitList(c.Then, context)
		}
	case *syntax.WhileClause:
		context.endsScript = false
		f.visitList(c.Cond, tested)
		f.visitList(c.Do, context)
	case *syntax.ForClause:
		context.endsScript = false
		f.visitChildren(c.Loop, context)
		f.visitList(c.Do, context)
	case *syntax.FuncDecl:
		var use pipelineContext
		if c.Name != nil {
			use = f.uses[c.Name.Value]
		}
		use.mayBePiped = true
		use.keepsStatus = context.keepsStatus
		f.visit(c.Body, use)
	case *syntax.CallExpr:
		f.visitCall(c, context)
		// In `{ zcat a.gz && grep x b; } | wc -l`, the group's check can't tell the status of zcat from that of grep.
		mayFailUnseen := context.isExcused && !context.isTested
		if mayFailUnseen && f.isExternalProgram(stmt) && !f.answersWithStatusOne(c, nil) {
			f.wrap(stmt, endOfLine(stmt), f.programCheck(stmt, context.mayBePiped))
		}
	default:
		f.visitChildren(c, context)
	}
}

// visitChildren visits the commands and the substitutions below a node. The status of a substitution is discarded, so
// the script can't test it.
func (f *pipelineFinder) visitChildren(parent syntax.Node, context pipelineContext) {
	syntax.Walk(parent, func(node syntax.Node) bool {
		switch n := node.(type) {
		case *syntax.Stmt:
			f.visit(n, context)
		case *syntax.CaseItem:
			f.visitList(n.Stmts, context)
		case *syntax.CmdSubst:
			f.visitList(n.Stmts, pipelineContext{keepsStatus: context.keepsStatus})
		case *syntax.ProcSubst:
			f.visitList(n.Stmts, pipelineContext{mayBePiped: true, keepsStatus: context.keepsStatus})
		default:
			return true
		}
		return false
	})
}

func (f *pipelineFinder) visitCall(call *syntax.CallExpr, context pipelineContext) {
	if len(call.Args) == 0 { // an assignment has the status of its substitution
		syntax.Walk(call, func(node syntax.Node) bool {
			substitution, ok := node.(*syntax.CmdSubst)
			if ok {
				f.visitList(substitution.Stmts, context)
			}
			return !ok
		})
		return
	}

	f.visitChildren(call, context)
	words := f.unquoteWords(call)
	if name := words[0].text; f.functions[name] != nil {
		use := f.uses[name]
		use.isTested = use.isTested || context.isTested
		use.guardsNext = use.guardsNext || context.guardsNext
		use.isExcused = use.isExcused || context.isExcused
		f.uses[name] = use
	}
	if at, shell := findScript(unquotedTexts(words)); at > 0 && !context.isTested {
		inner := pipelineContext{
			endsScript: true, mayBePiped: context.mayBePiped, isExcused: context.isExcused,
			keepsStatus: slices.ContainsFunc(unquotedTexts(words[:at]), mentionsPipefail),
		}
		f.insertions = append(f.insertions, words[at].quoteInsertions(findPipelineChecks(words[at].text, shell, f.okStatuses, inner))...)
	}
}

func (f *pipelineFinder) visitBinary(c *syntax.BinaryCmd, context pipelineContext) {
	if isPipe(c) {
		f.visitPipeline(c, context)
		return
	}

	// The left side of && doesn't count as tested, because in `a | b && c` the script relies on the pipeline's success.
	left := context
	left.isTested = left.isTested || c.Op == syntax.OrStmt
	left.guardsNext = true
	f.visit(c.X, left)
	f.visit(c.Y, context)
}

func isPipe(c *syntax.BinaryCmd) bool { return c.Op == syntax.Pipe || c.Op == syntax.PipeAll }

func (f *pipelineFinder) visitPipeline(pipeline *syntax.BinaryCmd, context pipelineContext) {
	// --ok-exit 0,1 is the usual way to let a final grep match nothing, and must not hide a failure of zcat before it.
	okStatuses := f.okStatuses
	if f.answersWithStatusOne(pipeline.Y.Cmd, nil) {
		okStatuses = slices.DeleteFunc(slices.Clone(okStatuses), func(status uint32) bool { return status == 1 })
	}

	// The parser nests a | b | c as (a | b) | c.
	for pipe := pipeline; pipe != nil; {
		writer, end := pipe.X, pipe.OpPos
		pipe = nil
		if inner, ok := writer.Cmd.(*syntax.BinaryCmd); ok && isPipe(inner) {
			pipe = inner
			writer = inner.Y
		}
		f.visit(writer, pipelineContext{
			isTested: context.isTested, mayBePiped: true, keepsStatus: context.keepsStatus,
			isExcused: f.answersWithStatusOne(writer.Cmd, nil),
		})
		if !context.isTested {
			f.wrap(writer, end, f.writerCheck(writer, okStatuses, context.keepsStatus))
		}
	}

	// The last program needs a check only if the script may discard its status, as in `a | b; c`. Builtins and loops
	// are left alone, because some shells run them in the main process, so that they can set variables.
	last := pipeline.Y
	usesStatus := context.isTested || context.guardsNext || context.endsScript
	needsCheck := !usesStatus && f.isExternalProgram(last)
	if needsCheck { // one check is enough, unless the program is a shell that also runs grep
		context.isExcused = context.isExcused && f.answersWithStatusOne(last.Cmd, nil)
	}
	f.visit(last, context)
	if needsCheck {
		f.wrap(last, endOfLine(last), f.programCheck(last, context.mayBePiped))
	}
}

func (f *pipelineFinder) isExternalProgram(stmt *syntax.Stmt) bool {
	call, ok := stmt.Cmd.(*syntax.CallExpr)
	if !ok || len(call.Args) == 0 {
		return false
	}
	name := call.Args[0].Lit()
	return name == "false" || !slices.Contains(shellBuiltins, name) && f.functions[name] == nil
}

// endOfLine returns the end of a simple command, without the bodies of its here-documents.
func endOfLine(stmt *syntax.Stmt) syntax.Pos {
	end := stmt.Cmd.End()
	for _, redirect := range stmt.Redirs {
		if redirect.Word.End().After(end) {
			end = redirect.Word.End()
		}
	}
	return end
}

// wrap puts a command into a subshell that runs a check when it exits. Unlike a command that follows, a trap also runs
// after `exit`, and under `set -e`.
func (f *pipelineFinder) wrap(stmt *syntax.Stmt, end syntax.Pos, check string) {
	from, to := int(stmt.Pos().Offset()), int(end.Offset())
	if stmt.Negated || from >= to || to > len(f.script) {
		return
	}
	if f.script[to-1] == '\\' && strings.HasPrefix(f.script[to:], "`") { // the parser counts the escape of a nested backquote
		to--
	}

	// If SIGPIPE kills bash itself, as it does in a loop of echo, the trap can't change the status that pipefail sees.
	mayDieInBash := shellName(f.shell) == "bash" && !f.isExternalProgram(stmt)
	before, after := " ( trap '"+check+"' EXIT; ", " ) "
	switch {
	case readsPreviousStatus(stmt): // setting the trap would change $?
		before = " ( ( "
		after = " ) && :; " + check + after
	case mayDieInBash, removesTrapPattern().MatchString(f.script[from:to]):
		before += "( "
		after += ") "
	}
	f.insertions = append(f.insertions, insertion{from, before}, insertion{to, after})
}

// removesTrapPattern matches a command that may replace or discard the trap, and so needs a subshell of its own.
var removesTrapPattern = lazyPattern(`\b(exec|trap)\s`)
