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
)

// MaxJobFileBytes is the maximum size of a job file.
const MaxJobFileBytes = 8 << 20

// maxFileFaults limits the faults that ParseJob reports. A longer list usually has a single cause.
const maxFileFaults = 100

// ParseJob parses and checks a job file in YAML or JSON. The file has the fields of JobSpec. Enums are short
// lowercase words (csv, gzip, collect), durations look like "1m30s", and sizes may look like "64MiB". Relative
// paths are left unchanged. A cluster needs absolute paths, so before you submit the job, set Source.Folder or
// make its paths absolute.
//
// The error has the type Faults. Each fault has the given file name and a position. The optional functions are
// additional checks that run after Check. They may be called with an invalid job.
func ParseJob(data []byte, name string, more ...func(*pb.JobSpec) Faults) (*pb.JobSpec, error) {
	d := &decoder{file: name, more: more, positions: map[string]position{"": {1, 1}}, anchors: map[string]ast.Node{}}
	spec := d.job(data)
	if len(d.faults) > 0 {
		return nil, d.reported()
	}
	return spec, nil
}

// position is a line and column in a file, counted from 1.
type position struct{ line, column int }

// decoder fills a message from a YAML syntax tree, guided by the message's descriptor. It
// collects faults instead of stopping at the first.
type decoder struct {
	file      string
	more      []func(*pb.JobSpec) Faults
	faults    Faults
	positions map[string]position // the position of each path's value
	undecoded []string            // paths whose values could not be decoded
	anchors   map[string]ast.Node // by name
}

func (d *decoder) fault(at position, path, problem, hint string) {
	d.faults = append(d.faults, Fault{
		Path: path, Problem: problem, Meant: hint,
		File: d.file, Line: at.line, Column: at.column,
	})
}

// reported returns at most maxFileFaults faults, in file order.
func (d *decoder) reported() Faults {
	faults := d.faults.sort()
	if len(faults) <= maxFileFaults {
		return faults
	}
	last := faults[maxFileFaults-1]
	last.Path = ""
	last.Meant = "correct the first ones"
	last.Problem = fmt.Sprintf("has %d more faults", len(faults)-maxFileFaults+1)
	return append(faults[:maxFileFaults-1:maxFileFaults-1], last)
}

func (d *decoder) job(data []byte) *pb.JobSpec {
	root := d.parse(data)
	if root == nil {
		return nil
	}
	spec := &pb.JobSpec{}
	d.positions[""] = positionOf(root)
	d.message("", spec.ProtoReflect(), root)
	d.check(spec)
	return spec
}

// check adds the faults that Check and the additional checks in d.more find. It skips faults that are merely a
// consequence of an earlier decoding error.
func (d *decoder) check(spec *pb.JobSpec) {
	if slices.Contains(d.undecoded, "") {
		return
	}
	faults := Check(spec)
	for _, check := range d.more {
		faults = append(faults, check(spec)...)
	}
	for _, f := range faults {
		if d.hasUndecoded(f.Path) {
			continue
		}
		at := d.nearest(f.Path)
		f.File = d.file
		f.Line = at.line
		f.Column = at.column
		d.faults = append(d.faults, f)
	}
}

// hasUndecoded reports whether decoding failed at or below a path.
func (d *decoder) hasUndecoded(path string) bool {
	for _, failed := range d.undecoded {
		rest, ok := strings.CutPrefix(failed, path)
		if ok && path != "" && (rest == "" || rest[0] == '.' || rest[0] == '[') {
			return true
		}
	}
	return false
}

// nearest returns the position of a path in the file. If the file lacks that path, it returns the position of the
// closest ancestor.
func (d *decoder) nearest(path string) position {
	for {
		if at, ok := d.positions[path]; ok {
			return at
		}
		path = path[:max(strings.LastIndexAny(path, ".["), 0)]
	}
}

// parse returns the file's syntax tree, or records a fault and returns nil.
func (d *decoder) parse(data []byte) (root ast.Node) {
	start := position{1, 1}
	data = bytes.TrimPrefix(data, []byte("\xef\xbb\xbf"))
	switch {
	case len(data) > MaxJobFileBytes:
		d.fault(start, "", fmt.Sprintf("has %d bytes", len(data)), fmt.Sprintf("at most %d", MaxJobFileBytes))
		return nil
	case !utf8.Valid(data) || bytes.IndexByte(data, 0) >= 0:
		d.fault(firstInvalidByte(data), "", "is not text in UTF-8", "save the file as UTF-8")
		return nil
	case tooDeep(data):
		d.fault(start, "", "is nested too deeply", fmt.Sprintf("at most %d levels", maxNesting))
		return nil
	}
	defer func() {
		if r := recover(); r != nil { // the YAML parser has bugs that make it panic on unusual files
			d.fault(start, "", "can't be read as YAML", "simplify it")
			root = nil
		}
	}()
	file, err := parser.ParseBytes(data, 0, parser.AllowDuplicateMapKey())
	if err != nil {
		d.syntax(err)
		return nil
	}
	root = d.document(file)
	if root == nil {
		return nil
	}
	for _, node := range ast.Filter(ast.AnchorType, root) {
		anchor := node.(*ast.AnchorNode)
		d.anchors[anchor.Name.GetToken().Value] = anchor.Value
	}
	return root
}

// maxNesting limits the depth of brackets. A job needs five levels.
const maxNesting = 100

// tooDeep reports whether a file is nested so deeply that it could overflow the parser's stack. It looks for too
// many open brackets, and for too many block indicators (- ? :) in a row. To be safe, it counts these characters
// inside strings too.
func tooDeep(data []byte) bool {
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
		if open > maxNesting || indicators > maxNesting*10 {
			return true
		}
	}
	return false
}

// firstInvalidByte returns the position of the first NUL or invalid UTF-8 byte.
func firstInvalidByte(data []byte) position {
	at := position{1, 1}
	for len(data) > 0 {
		r, size := utf8.DecodeRune(data)
		switch {
		case r == 0, r == utf8.RuneError && size == 1:
			return at
		case r == '\n':
			at = position{at.line + 1, 1}
		default:
			at.column++
		}
		data = data[size:]
	}
	return at
}

func (d *decoder) syntax(err error) {
	at := position{1, 1}
	problem := err.Error()
	if e, ok := err.(yaml.Error); ok {
		problem = e.GetMessage()
		if token := e.GetToken(); token != nil && token.Position != nil {
			at = position{token.Position.Line, token.Position.Column}
		}
	}
	d.fault(at, "", "can't be read as YAML", problem)
}

// document returns the file's only document.
func (d *decoder) document(file *ast.File) ast.Node {
	var root ast.Node
	for _, doc := range file.Docs {
		switch body := doc.Body.(type) {
		case nil, *ast.DirectiveNode, *ast.CommentGroupNode:
		default:
			if root != nil {
				d.fault(positionOf(body), "", "has a second document", "one job for each file")
				return root
			}
			root = body
		}
	}
	if root == nil {
		d.fault(position{1, 1}, "", "is empty", "a job has at least a source and stages")
	}
	return root
}

// positionOf returns where a node starts. A block mapping starts at its first key, although
// its own token is the first colon.
func positionOf(node ast.Node) position {
	if n, ok := node.(*ast.MappingNode); ok && !n.IsFlowStyle && len(n.Values) > 0 {
		return positionOf(n.Values[0].Key)
	}
	if node == nil || node.GetToken() == nil || node.GetToken().Position == nil {
		return position{1, 1}
	}
	p := node.GetToken().Position
	return position{p.Line, p.Column}
}
