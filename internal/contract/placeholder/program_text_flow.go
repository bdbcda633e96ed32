package placeholder

import (
	"path"
	"slices"
	"strconv"
	"strings"

	"mvdan.cc/sh/v3/syntax"
)

// This file follows the markers of program_text.go through a shell script, so that x={}; sed "s/a/${x%.txt}/" is checked
// like sed s/a/{}/. An expansion carries every value that it mentions, whatever it does with them. The exception is the
// output of a program such as wc, which describes a file instead of repeating its name.

// valueFlow is the state of a script at one of its commands.
type valueFlow struct {
	*programTextFinder
	variables  map[string]string
	parameters []string // beginning with $1
	functions  map[string]*syntax.Stmt
	input      string // the markers on standard input
}

// searchScript searches a shell script, whose parameters begin with $0.
func (f *programTextFinder) searchScript(script string, parameters []string) {
	f.work += workPerScript + len(script)
	file := parseInAnyDialect(script)
	if file == nil { // checkScript restricts the values of such a script
		return
	}

	flow := valueFlow{programTextFinder: f, variables: map[string]string{}, functions: map[string]*syntax.Stmt{}}
	if len(parameters) > 0 {
		flow.variables["0"] = parameters[0]
		flow.parameters = parameters[1:]
	}
	flow.search(file)
}

// markersIn returns each marker in the texts once.
func markersIn(texts ...string) string {
	markers := slices.DeleteFunc([]rune(strings.Join(texts, "")), func(c rune) bool { return !isIndexMarker(c) })
	slices.Sort(markers)
	return string(slices.Compact(markers))
}

// trimmedMarkersIn is like markersIn, for values that may have lost their folders.
func trimmedMarkersIn(texts ...string) string {
	return strings.Map(func(c rune) rune {
		if c < firstTrimmedMarker {
			c += firstTrimmedMarker - firstIndexMarker
		}
		return c
	}, markersIn(texts...))
}

func (v *valueFlow) search(root syntax.Node) {
	syntax.Walk(root, func(node syntax.Node) bool {
		v.work++
		switch n := node.(type) {
		case *syntax.FuncDecl:
			if n.Name != nil {
				v.functions[n.Name.Value] = n.Body
			}
		case *syntax.Stmt:
			if n.Cmd == nil || len(n.Redirs) == 0 {
				break
			}
			input := ""
			for _, redirect := range n.Redirs {
				v.search(redirect)
				input += v.printedBy(redirect)
			}
			v.searchWithInput(n.Cmd, v.input+input)
			return false
		case *syntax.BinaryCmd:
			if isPipe(n) {
				v.search(n.X)
				v.searchWithInput(n.Y, v.printedBy(n.X))
				return false
			}
		case *syntax.WordIter:
			items := v.parameters
			if n.InPos.IsValid() {
				items = v.expandWords(n.Items...)
			}
			v.variables[n.Name.Value] = markersIn(items...)
		case *syntax.Assign:
			v.assign(n)
		case *syntax.CallExpr:
			v.searchCall(v.expandWords(n.Args...))
		}
		return v.work < maxCheckWork
	})
}

func (v *valueFlow) searchWithInput(node syntax.Node, input string) {
	defer func(outer string) { v.input = outer }(v.input)
	v.input = input
	v.search(node)
}

func (v *valueFlow) assign(a *syntax.Assign) {
	if a.Name == nil || a.Naked {
		return
	}

	text := strings.Join(v.expandWords(a.Value), " ")
	if a.Array != nil {
		for _, element := range a.Array.Elems {
			text += markersIn(v.expandWords(element.Value)...)
		}
	}
	if old := v.variables[a.Name.Value]; a.Append {
		text = old + text
	} else if markersIn(text) == "" { // the assignment may be conditional
		text += markersIn(old)
	}
	v.variables[a.Name.Value] = text
}

func (v *valueFlow) searchCall(command []string) {
	if len(command) == 0 || v.enterFunction(command, v.search) {
		return
	}

	switch args := command[1:]; command[0] {
	case "set":
		if operands := argsAfterOptions(args, "o"); len(operands) > 0 && !strings.HasPrefix(operands[0], "+") {
			v.parameters = operands
		}
	case "shift": // in a loop, any later parameter may arrive at a position
		later := v.parameters[min(1, len(v.parameters)):]
		v.work += len(later)
		v.parameters = slices.Repeat([]string{markersIn(later...)}, len(later))
	case "read":
		for _, name := range args {
			v.variables[name] = trimmedMarkersIn(v.input)
		}
	default:
		v.searchCommand(command)
	}
}

// enterFunction visits the body of the function that a command calls, and reports whether there is such a function.
func (v *valueFlow) enterFunction(command []string, visit func(syntax.Node)) bool {
	body, outer := v.functions[command[0]], v.parameters
	if body == nil {
		return false
	}

	delete(v.functions, command[0]) // ends a recursion
	v.parameters = command[1:]
	visit(body)
	v.parameters = outer
	v.functions[command[0]] = body
	return true
}

// expandWords returns the texts of the words that aren't nil.
func (v *valueFlow) expandWords(words ...*syntax.Word) (texts []string) {
	for _, w := range words {
		if w == nil || v.work > maxCheckWork { // x=$x$x doubles the text
			continue
		}
		word := shellWord{expand: v.expand}
		word.appendParts(w.Parts)
		v.work += 1 + len(word.text)
		texts = append(texts, strings.Split(string(word.text), wordListMarker)...)
	}
	return texts
}

// expand returns the text of a plain variable, and the markers that any other expansion may carry. It separates the
// words of $@ with wordListMarker.
func (v *valueFlow) expand(part syntax.WordPart) string {
	if substitution, ok := part.(*syntax.CmdSubst); ok {
		return v.printedBy(substitution) + standIn
	}
	p, ok := part.(*syntax.ParamExp)
	if !ok || p.Param == nil || p.Length {
		return ""
	}

	text := v.variables[p.Param.Value]
	switch position, _ := strconv.Atoi(p.Param.Value); {
	case p.Param.Value == "@":
		text = strings.Join(v.parameters, wordListMarker)
	case p.Param.Value == "*":
		text = strings.Join(v.parameters, " ")
	case position > 0 && position <= len(v.parameters):
		text = v.parameters[position-1]
	}
	v.work += len(text)

	switch {
	case p.Exp != nil:
		operand := strings.Join(v.expandWords(p.Exp.Word), "")
		if op := p.Exp.Op.String(); strings.ContainsAny(op, "#%") {
			if strings.Contains(operand, "/") || markersIn(operand) != "" {
				return trimmedMarkersIn(text)
			}
			return markersIn(text)
		} else if strings.Contains(op, "+") {
			return operand
		}
		return markersIn(text, operand)
	case p.Repl != nil:
		return trimmedMarkersIn(text) + markersIn(v.expandWords(p.Repl.With)...)
	case p.Slice != nil:
		return trimmedMarkersIn(text)
	}
	return text
}

// printedBy returns the markers that the commands or the here-documents below a node may print.
func (v *valueFlow) printedBy(root syntax.Node) (markers string) {
	syntax.Walk(root, func(node syntax.Node) bool {
		v.work++
		switch n := node.(type) {
		case *syntax.Redirect:
			markers += trimmedMarkersIn(v.expandWords(n.Hdoc)...)
			if n.Op == syntax.WordHdoc {
				markers += trimmedMarkersIn(v.expandWords(n.Word)...)
			}
		case *syntax.BinaryCmd:
			if !isPipe(n) {
				break
			}
			call, ok := n.Y.Cmd.(*syntax.CallExpr)
			if !ok || len(call.Args) == 0 || !summaryProgramPattern().MatchString(call.Args[0].Lit()) {
				markers += trimmedMarkersIn(v.printedBy(n.X), v.printedBy(n.Y))
			}
			return false
		case *syntax.CallExpr:
			command := v.expandWords(n.Args...)
			if len(command) == 0 || v.enterFunction(command, func(body syntax.Node) { markers += v.printedBy(body) }) {
				return false
			}
			switch path.Base(command[0]) {
			case "echo", "printf", "realpath", "readlink":
				markers += markersIn(command...)
			case "basename", "dirname", "expr", "find", "ls":
				markers += trimmedMarkersIn(command...)
			}
			return false
		}
		return v.work < maxCheckWork
	})
	return markersIn(markers)
}

// summaryProgramPattern matches the programs that print none of their input.
var summaryProgramPattern = lazyPattern(`^(wc|\w*sum)$`)
