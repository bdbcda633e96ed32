package jobspec

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/goccy/go-yaml"
	"github.com/goccy/go-yaml/ast"
	"github.com/goccy/go-yaml/parser"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
)

// A job file is decoded by hand instead of with protojson, so that the user gets all errors at once, each with its line
// and column. ParseJob goes through these steps:
//
// 1. parseYAML builds the syntax tree.
// 2. decodeMessage (jobfile_fields.go) fills a JobSpec, and records the position of each field by its path.
// 3. checkDecodedJob validates the spec, and looks up the positions of the fields that are invalid.

// MaxJobFileBytes is the maximum size of a job file.
const MaxJobFileBytes = 8 << 20

// maxJobFileErrors limits the faults that ParseJob reports. A longer list usually has a single cause.
const maxJobFileErrors = 100

// ParseJob parses and checks a job file in YAML or JSON. The file has the fields of JobSpec. Enums are short
// lowercase words (csv, gzip, collect), durations look like "1m30s", and sizes may look like "64MiB". Relative
// paths are left unchanged. A cluster needs absolute paths, so before you submit the job, set Source.Folder or
// make its paths absolute.
//
// The error has the type Faults. Each fault has the given file name and a position. The optional functions are
// additional checks that run after Check. They may be called with an invalid job.
func ParseJob(data []byte, name string, extraChecks ...func(*pb.JobSpec) Faults) (*pb.JobSpec, error) {
	d := &jobFileDecoder{
		fileName: name, extraChecks: extraChecks,
		positionsByPath: map[string]filePosition{"": {1, 1}}, anchorsByName: map[string]ast.Node{},
	}
	spec := d.decodeJob(data)
	if len(d.faults) > 0 {
		return nil, d.finalizeErrors()
	}
	return spec, nil
}

// filePosition is a line and column in a file, counted from 1.
type filePosition struct{ line, column int }

// jobFileDecoder fills a message from a YAML syntax tree, guided by the message's descriptor. It
// collects faults instead of stopping at the first.
type jobFileDecoder struct {
	fileName         string
	extraChecks      []func(*pb.JobSpec) Faults
	faults           Faults
	positionsByPath  map[string]filePosition // the position of each path's value
	undecodablePaths []string                // paths whose values could not be decoded
	anchorsByName    map[string]ast.Node     // the values that YAML aliases can refer to
}

func (d *jobFileDecoder) addError(at filePosition, path, problem, hint string) {
	d.faults = append(d.faults, Fault{
		Path: path, Problem: problem, Meant: hint,
		File: d.fileName, Line: at.line, Column: at.column,
	})
}

// finalizeErrors returns at most maxJobFileErrors faults, in file order.
func (d *jobFileDecoder) finalizeErrors() Faults {
	faults := d.faults.sortAndDeduplicate()
	if len(faults) <= maxJobFileErrors {
		return faults
	}

	// The last fault in the list is replaced by a count of those that are left out.
	last := faults[maxJobFileErrors-1]
	last.Path = ""
	last.Meant = "correct the first ones"
	last.Problem = fmt.Sprintf("has %d more faults", len(faults)-maxJobFileErrors+1)
	return append(faults[:maxJobFileErrors-1:maxJobFileErrors-1], last)
}

func (d *jobFileDecoder) decodeJob(data []byte) *pb.JobSpec {
	root := d.parseYAML(data)
	if root == nil {
		return nil
	}

	spec := &pb.JobSpec{}
	d.positionsByPath[""] = nodePosition(root)
	d.decodeMessage("", spec.ProtoReflect(), root)
	d.checkDecodedJob(spec)
	return spec
}

// checkDecodedJob adds the faults that Check and d.extraChecks find. It skips faults that are merely a
// consequence of an earlier decoding error.
func (d *jobFileDecoder) checkDecodedJob(spec *pb.JobSpec) {
	if slices.Contains(d.undecodablePaths, "") {
		return
	}

	faults := Check(spec)
	for _, check := range d.extraChecks {
		faults = append(faults, check(spec)...)
	}

	for _, f := range faults {
		if d.hasDecodeErrorUnder(f.Path) {
			continue
		}
		at := d.nearestPosition(f.Path)
		f.File = d.fileName
		f.Line = at.line
		f.Column = at.column
		d.faults = append(d.faults, f)
	}
}

// hasDecodeErrorUnder reports whether decoding failed at or below a path.
func (d *jobFileDecoder) hasDecodeErrorUnder(path string) bool {
	for _, failed := range d.undecodablePaths {
		rest, ok := strings.CutPrefix(failed, path)
		endsAtBoundary := rest == "" || rest[0] == '.' || rest[0] == '[' // "stages[0].sql" is below "stages", not "stage"
		if ok && path != "" && endsAtBoundary {
			return true
		}
	}
	return false
}

// nearestPosition returns the position of a path in the file. If the file lacks that path, it returns the position of
// the closest ancestor.
func (d *jobFileDecoder) nearestPosition(path string) filePosition {
	for {
		if at, ok := d.positionsByPath[path]; ok {
			return at
		}
		path = path[:max(strings.LastIndexAny(path, ".["), 0)]
	}
}

// parseYAML returns the file's syntax tree, or records a fault and returns nil.
func (d *jobFileDecoder) parseYAML(data []byte) ast.Node {
	start := filePosition{1, 1}
	data = bom.Trim(data)
	switch {
	case len(data) > MaxJobFileBytes:
		d.addError(start, "", fmt.Sprintf("has %d bytes", len(data)), fmt.Sprintf("at most %d", MaxJobFileBytes))
		return nil
	case !utf8.Valid(data) || bytes.IndexByte(data, 0) >= 0:
		d.addError(firstInvalidByte(data), "", "is not text in UTF-8", "save the file as UTF-8")
		return nil
	case isNestedTooDeeply(data):
		d.addError(start, "", "is nested too deeply", fmt.Sprintf("at most %d levels", maxYAMLDepth))
		return nil
	}

	documents, fault := ParseYAMLDocuments(data)
	switch {
	case fault != nil:
		d.addError(filePosition{fault.Line, fault.Column}, "", fault.Problem, fault.Meant)
		return nil
	case len(documents) == 0:
		d.addError(start, "", "is empty", "a job has at least a source and stages")
		return nil
	case len(documents) > 1:
		d.addError(nodePosition(documents[1]), "", "has a second document", "one job for each file")
	}

	for _, node := range ast.Filter(ast.AnchorType, documents[0]) {
		anchor := node.(*ast.AnchorNode)
		d.anchorsByName[anchor.Name.GetToken().Value] = anchor.Value
	}
	return documents[0]
}

// maxYAMLDepth limits the depth of brackets. A job needs five levels.
const maxYAMLDepth = 100

// isNestedTooDeeply reports whether a file is nested so deeply that it could overflow the parser's stack. It looks for
// too many open brackets, and for too many block indicators (- ? :) in a row. To be safe, it counts these characters
// inside strings too.
func isNestedTooDeeply(data []byte) bool {
	open := 0
	indicators := 0
	for _, c := range data {
		switch c {
		case '[', '{':
			open++
		case ']', '}':
			open = max(open-1, 0)
		case '-', '?', ':':
			indicators++
		case ' ':
		default:
			indicators = 0
		}
		if open > maxYAMLDepth || indicators > maxYAMLDepth*10 {
			return true
		}
	}
	return false
}

// firstInvalidByte returns the position of the first NUL or invalid UTF-8 byte.
func firstInvalidByte(data []byte) filePosition {
	at := filePosition{1, 1}
	for len(data) > 0 {
		r, size := utf8.DecodeRune(data)
		switch {
		case r == 0, r == utf8.RuneError && size == 1:
			return at
		case r == '\n':
			at = filePosition{at.line + 1, 1}
		default:
			at.column++
		}
		data = data[size:]
	}
	return at
}

// ParseYAMLDocuments returns the syntax trees of a YAML file's documents, except the empty ones. It leaves duplicate
// keys for the caller to report. A fault has a position, but no file name or path.
func ParseYAMLDocuments(data []byte) (documents []ast.Node, fault *Fault) {
	syntaxError := &Fault{Line: 1, Column: 1, Problem: "can't be read as YAML", Meant: "simplify it"}
	defer func() {
		if recover() != nil { // the YAML parser has bugs that make it panic on unusual files
			fault = syntaxError
		}
	}()

	file, err := parser.ParseBytes(data, 0, parser.AllowDuplicateMapKey())
	if err != nil {
		syntaxError.Meant = err.Error()
		if e, ok := err.(yaml.Error); ok {
			syntaxError.Meant = e.GetMessage()
			if token := e.GetToken(); token != nil && token.Position != nil {
				syntaxError.Line = token.Position.Line
				syntaxError.Column = token.Position.Column
			}
		}
		return nil, syntaxError
	}

	for _, doc := range file.Docs {
		switch doc.Body.(type) {
		case nil, *ast.DirectiveNode, *ast.CommentGroupNode:
		default:
			documents = append(documents, doc.Body)
		}
	}
	return documents, nil
}

// nodePosition returns where a node starts. A block mapping starts at its first key, although
// its own token is the first colon.
func nodePosition(node ast.Node) filePosition {
	if n, ok := node.(*ast.MappingNode); ok && !n.IsFlowStyle && len(n.Values) > 0 {
		return nodePosition(n.Values[0].Key)
	}
	if node == nil || node.GetToken() == nil || node.GetToken().Position == nil {
		return filePosition{1, 1}
	}
	p := node.GetToken().Position
	return filePosition{p.Line, p.Column}
}
