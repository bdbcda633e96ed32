package placeholder

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"unicode"

	"mvdan.cc/sh/v3/syntax"
)

// This file decides whether a script can be given arbitrary values. A shell has many ways to run a variable's content as
// code, such as ${x@P}, $((x)) and test -v "$x", and a list of them would never be complete. So the check lists the
// syntax that is known to be safe, and a script is safe only if every node of its syntax tree is on that list.
//
// The check doesn't follow values through the script. It assumes that any variable, any command's output and any file
// name may be hostile, and accepts only the constructs that are harmless even then. safe_commands.go has the rules for
// simple commands and for the names of variables.

// shellTraits describes what makes one shell more dangerous than another.
type shellTraits struct {
	// dialects lists the ways in which the shell may read a script. The script must be safe in all of them.
	dialects []syntax.LangVariant
	// hasArrays means that the shell runs the command in x[$(…)] wherever it expects arithmetic or a variable's name.
	hasArrays bool
	// evaluatesNumbers means that builtins such as exit, test and printf treat a numeric argument as arithmetic.
	evaluatesNumbers bool
}

func traitsOfShell(program string) shellTraits {
	posixOrBash := []syntax.LangVariant{syntax.LangPOSIX, syntax.LangBash}
	switch shellName(program) {
	case "dash":
		return shellTraits{dialects: []syntax.LangVariant{syntax.LangPOSIX}}
	case "ash", "busybox":
		return shellTraits{dialects: posixOrBash}
	case "bash", "rbash":
		return shellTraits{dialects: []syntax.LangVariant{syntax.LangBash}, hasArrays: true}
	case "sh":
		return shellTraits{dialects: posixOrBash, hasArrays: true}
	case "zsh":
		return shellTraits{[]syntax.LangVariant{syntax.LangBash, syntax.LangZsh}, true, true}
	case "ksh", "mksh":
		return shellTraits{[]syntax.LangVariant{syntax.LangBash, syntax.LangMirBSDKorn}, true, true}
	}
	return shellTraits{posixOrBash, true, true}
}

// resolveProgram follows the symbolic links of a program on this machine. It tells whether sh is dash or bash.
func resolveProgram(program string) string {
	if found, err := exec.LookPath(program); err == nil {
		program, _ = filepath.EvalSymlinks(found)
	}
	return program
}

// placeholderReference stands for each value in a script that is being checked. It has the form that scriptArgv uses.
const placeholderReference = `${_millrace+"${_millrace}"}`

// scriptFindings is the result of checking a command's scripts.
type scriptFindings struct {
	// unsafeConstruct describes the first construct that is not known to be safe. It is empty if there is none.
	unsafeConstruct string
	// runsUncheckedCode means that a shell with arrays runs code that we can't see, such as a script file.
	runsUncheckedCode bool
	// work is the cost of the check so far, counted in bytes of script.
	work int
}

// The check has a budget, because it reads a command such as ssh a ssh b ssh c in exponentially many ways.
const (
	maxCheckWork  = 4 * maxScriptBytes
	workPerScript = 256
)

// unsafeContinuationPattern matches a line continuation that doesn't follow a blank, or that may be in a comment. The
// parser doesn't join such lines as shells do.
var unsafeContinuationPattern = lazyPattern("(^|[^ \t]|(^|[\\s;&|()<>`])#.*)\\\\\n")

// checkScript checks a script that the given shell runs.
func (f *scriptFindings) checkScript(script string, shell shellTraits) {
	// The parser reads a carriage return as a space, but shells don't.
	if i := strings.IndexFunc(script, func(c rune) bool { return unicode.IsControl(c) && c != '\n' && c != '\t' }); i >= 0 {
		f.unsafeConstruct = fmt.Sprintf("the control character %.1q", script[i:])
		return
	}
	if unsafeContinuationPattern().MatchString(script) {
		f.unsafeConstruct = "a backslash at the end of a line, in a comment or without a space before it"
		return
	}
	if f.work > maxCheckWork {
		f.unsafeConstruct = "a very large amount of nested shell code"
		return
	}
	f.work += workPerScript + len(script)

	c := scriptChecker{f, shell, script}
	for _, dialect := range shell.dialects {
		file, err := parseScript(script, dialect)
		if err != nil {
			f.unsafeConstruct = fmt.Sprintf("syntax that Millrace cannot parse (%s)", strings.TrimLeft(err.Error(), "0123456789: "))
			return
		}
		for node := range syntax.Preorder(file) {
			if !c.isSafeNode(node) && f.unsafeConstruct == "" {
				f.unsafeConstruct = c.describe(node)
			}
			if f.unsafeConstruct != "" {
				return
			}
		}
	}
}

// scriptChecker checks the nodes of one script.
type scriptChecker struct {
	findings *scriptFindings
	shell    shellTraits
	script   string
}

func (c scriptChecker) sourceOf(node syntax.Node) string {
	end := min(int(node.End().Offset()), len(c.script))
	return c.script[min(int(node.Pos().Offset()), end):end]
}

// describe names an unsafe node for an error message.
func (c scriptChecker) describe(node syntax.Node) string {
	source := fmt.Sprintf("%#.100q", strings.ReplaceAll(c.sourceOf(node), placeholderReference, "{}"))
	switch node.(type) {
	case *syntax.ArithmExp, *syntax.ArithmCmd, *syntax.CStyleLoop, *syntax.LetClause, *syntax.BinaryTest:
		return "the arithmetic " + source
	}
	return source
}

// isSafeNode reports whether a node is safe, provided that its children are.
func (c scriptChecker) isSafeNode(node syntax.Node) bool {
	switch n := node.(type) {
	case *syntax.File, *syntax.Stmt, *syntax.BinaryCmd, *syntax.Block, *syntax.Subshell, *syntax.FuncDecl, *syntax.TimeClause,
		*syntax.IfClause, *syntax.WhileClause, *syntax.ForClause, *syntax.CaseClause, *syntax.CaseItem,
		*syntax.Lit, *syntax.SglQuoted, *syntax.ProcSubst, *syntax.TestClause, *syntax.ParenTest:
		return true
	case *syntax.BinaryArithm, *syntax.UnaryArithm, *syntax.ParenArithm: // their parent has checked the operands
		return true
	case *syntax.ArithmExp:
		return c.isSafeArithmetic(n.X)
	case *syntax.Word:
		return !c.hasZshModifier(n.Parts)
	case *syntax.DblQuoted:
		return !n.Dollar && !c.hasZshModifier(n.Parts)
	case *syntax.ParamExp:
		return c.isSafeExpansion(n)
	case *syntax.CmdSubst: // shells disagree about backslashes between backquotes
		return !n.TempFile && !n.ReplyVar && !(n.Backquotes && strings.Contains(c.sourceOf(n), `\`))
	case *syntax.Redirect:
		return c.isSafeRedirect(n)
	case *syntax.WordIter:
		return c.isOrdinaryVariable(n.Name.Value)
	case *syntax.Assign:
		if n.Name == nil { // isSafeDeclaration has checked it
			return true
		}
		return n.Index == nil && n.Array == nil && c.isSafeAssignment(n.Name.Value, c.outline(n.Value))
	case *syntax.DeclClause:
		return c.isSafeDeclaration(n)
	case *syntax.CallExpr:
		var command []string
		for _, w := range n.Args {
			command = append(command, c.outline(w))
		}
		return c.isSafeCommand(command)
	case *syntax.UnaryTest:
		return n.Op == syntax.TsNot || slices.Contains(unaryTestOperators, n.Op.String())
	case *syntax.BinaryTest:
		if slices.Contains(numericTestOperators, n.Op.String()) {
			return c.isInteger(n.X) && c.isInteger(n.Y)
		}
		return n.Op == syntax.AndTest || n.Op == syntax.OrTest || n.Op == syntax.TsReMatch ||
			slices.Contains(binaryTestOperators, n.Op.String())
	}
	return false
}

// isSafeDeclaration checks the arguments that the parser doesn't read as assignments, such as -i and "A=1".
func (c scriptChecker) isSafeDeclaration(d *syntax.DeclClause) bool {
	for _, a := range d.Args {
		if a.Name != nil {
			continue
		}
		if arg := c.outline(a.Value); d.Variant.Value != "export" || containsValueMarker(arg) || !c.isSafeCommand([]string{"export", arg}) {
			return false
		}
	}
	return slices.Contains(declarationBuiltins, d.Variant.Value)
}

func (c scriptChecker) isInteger(node syntax.Node) bool {
	w, ok := node.(*syntax.Word)
	return ok && integerPattern.MatchString(c.outline(w))
}

// isSafeArithmetic reports whether an expression, which may be nil, can't evaluate text that is known only at run time.
func (c scriptChecker) isSafeArithmetic(expression syntax.ArithmExpr) bool {
	switch e := expression.(type) {
	case nil:
		return true
	case *syntax.BinaryArithm:
		return c.isSafeArithmetic(e.X) && c.isSafeArithmetic(e.Y)
	case *syntax.UnaryArithm:
		return c.isSafeArithmetic(e.X)
	case *syntax.ParenArithm:
		return c.isSafeArithmetic(e.X)
	}
	return !c.shell.hasArrays || c.isInteger(expression)
}

// hasZshModifier reports whether a variable is followed by a colon or a bracket. In zsh, $x:F:n:h and $x[n] evaluate n.
func (c scriptChecker) hasZshModifier(parts []syntax.WordPart) bool {
	return c.shell.evaluatesNumbers && slices.ContainsFunc(parts, func(part syntax.WordPart) bool {
		p, ok := part.(*syntax.ParamExp)
		return ok && p.Short && strings.IndexAny(c.script[min(int(p.End().Offset()), len(c.script)):], ":[") == 0
	})
}

func (c scriptChecker) isSafeExpansion(p *syntax.ParamExp) bool {
	// Compare with the fields that we know, so that a field from a later version of the parser counts as unsafe.
	known := syntax.ParamExp{
		Dollar: p.Dollar, Rbrace: p.Rbrace, Short: p.Short, Param: p.Param,
		Length: p.Length, Index: p.Index, Slice: p.Slice, Repl: p.Repl, Exp: p.Exp,
	}
	if p.Param == nil || !reflect.DeepEqual(*p, known) {
		return false
	}
	// Shells disagree about whether the single quotes in "${x:-'$(…)'}" quote anything, and the parser takes the command
	// in ${x:-<(…)} for text.
	if source := c.sourceOf(p); strings.Contains(source, "'") || strings.Contains(source, "<(") || strings.Contains(source, ">(") {
		return false
	}

	switch {
	case p.Index != nil && c.sourceOf(p.Index) != "@" && !c.isInteger(p.Index):
		return false
	case p.Slice != nil:
		return c.isSafeArithmetic(p.Slice.Offset) && c.isSafeArithmetic(p.Slice.Length)
	case p.Exp == nil:
		return true
	case p.Exp.Op == syntax.AssignUnset, p.Exp.Op == syntax.AssignUnsetOrNull:
		return p.Index == nil && c.isOrdinaryVariable(p.Param.Value)
	}
	return slices.Contains(strings.Fields("- :- + :+ ? :? # ## % %% ^ ^^ , ,,"), p.Exp.Op.String())
}

func (c scriptChecker) isSafeRedirect(r *syntax.Redirect) bool {
	if r.N != nil && !integerPattern.MatchString(r.N.Value) { // {x}>file assigns to x
		return false
	}
	if r.Hdoc != nil && strings.Contains(c.sourceOf(r.Hdoc), "\\\n") { // joined lines could form or hide the delimiter
		return false
	}

	switch r.Op {
	case syntax.RdrIn, syntax.RdrOut, syntax.AppOut, syntax.RdrInOut, syntax.RdrClob, syntax.RdrAll, syntax.AppAll, syntax.WordHdoc:
		return true
	case syntax.DplIn, syntax.DplOut, syntax.Hdoc, syntax.DashHdoc: // bash expands the name after >& twice
		return !strings.ContainsFunc(c.outline(r.Word), needsShellQuoting)
	}
	return false
}

// outline returns a word, which may be nil, without its quotes and with markers in place of its expansions.
func (c scriptChecker) outline(w *syntax.Word) string {
	if w == nil {
		return ""
	}

	var text, unquotedText strings.Builder
	for _, part := range w.Parts {
		text.WriteString(c.outlinePart(part, false))
		if literal, ok := part.(*syntax.Lit); ok {
			unquotedText.WriteString(literal.Value)
		}
	}
	if expandingLiteralPattern().MatchString(unquotedText.String()) {
		text.WriteString(wordListMarker)
	}
	return text.String()
}

var (
	// expandingLiteralPattern matches unquoted text that the shell replaces: a glob, a brace expansion, or a tilde that
	// stands for something other than the home folder.
	expandingLiteralPattern = lazyPattern(`(?s)[*?]|\[.*\]|\{.*(,|\.\.).*\}|^~[^/]`)
	escapePattern           = lazyPattern(`(?s)\\(.)`)
	quotedEscapePattern     = lazyPattern("\\\\([$`\"\\\\])")
)

func (c scriptChecker) outlinePart(part syntax.WordPart, isQuoted bool) string {
	switch p := part.(type) {
	case *syntax.Lit:
		if isQuoted {
			return quotedEscapePattern().ReplaceAllString(p.Value, "$1")
		}
		return escapePattern().ReplaceAllString(p.Value, "$1")
	case *syntax.SglQuoted:
		if !p.Dollar {
			return p.Value
		}
		if text := strings.ReplaceAll(strings.ReplaceAll(p.Value, `\t`, "\t"), `\n`, "\n"); !strings.Contains(text, `\`) {
			return text
		}
		return derivedValueMarker
	case *syntax.DblQuoted:
		var text strings.Builder
		for _, inner := range p.Parts {
			text.WriteString(c.outlinePart(inner, true))
		}
		return text.String()
	case *syntax.ArithmExp:
		return "1"
	case *syntax.ProcSubst:
		return "/dev/fd/" + derivedValueMarker
	case *syntax.ParamExp:
		source := c.sourceOf(p)
		switch name := strings.Trim(source, "${}"); {
		case source == placeholderReference:
			return placeholderMarker
		case p.Length, source == "$$", source == "$?", source == "$#", source == "$!":
			return "1"
		case name == "HOME", name == "PATH", name == "LD_LIBRARY_PATH", name == "PYTHONPATH": // a safe script can't put a value there
			return "/_millrace_" + name
		case isQuoted && (name == "SHELL" || name == "BASH"):
			return derivedValueMarker + "/sh"
		case name == "SHELL" || name == "BASH":
			return wordListMarker + "/sh"
		case strings.Contains(source, "@"):
			return wordListMarker
		}
	}

	if isQuoted {
		return derivedValueMarker
	}
	return wordListMarker
}
