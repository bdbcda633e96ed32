package settings

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/goccy/go-yaml"
	"github.com/goccy/go-yaml/ast"
	"github.com/goccy/go-yaml/parser"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

// MaxFileBytes is the size limit of a config file.
const MaxFileBytes = 1 << 20

// File is a parsed config file. Its keys are flag names. A key at the top level applies to all
// commands, and a key in a command's section applies only to that command.
type File struct {
	// Path is the file's path.
	Path string

	// fields is indexed by section, and then by key. A section is a command's name. The top level is
	// the section "".
	fields map[string]map[string]*field
	faults jobspec.Faults
}

// field is one setting in the config file, with its position.
type field struct {
	texts        []string // the value as text; a YAML list or mapping has one text per entry
	list         bool
	line, column int
}

// Read reads a config file, and checks it against the settings of the given commands. The error lists
// every problem with its position. The check overwrites the commands' flag values, so the caller must
// not run these commands afterwards.
func Read(path string, cmds []*cobra.Command) (*File, error) {
	data, err := readAtMost(path, MaxFileBytes)
	if err != nil {
		return nil, fmt.Errorf("config file: %w", err)
	}
	f := &File{Path: path, fields: map[string]map[string]*field{}}
	f.parse(data, sectionsOf(cmds))
	f.check(cmds)
	if len(f.faults) == 0 {
		return f, nil
	}
	slices.SortStableFunc(f.faults, func(a, b jobspec.Fault) int {
		return cmp.Or(cmp.Compare(a.Line, b.Line), cmp.Compare(a.Column, b.Column))
	})
	return nil, f.faults
}

func readAtMost(path string, limit int64) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	data, err := io.ReadAll(io.LimitReader(file, limit+1))
	if err == nil && int64(len(data)) > limit {
		err = fmt.Errorf("%s has more than %d bytes", path, limit)
	}
	return data, err
}

// sectionsOf returns the names of the commands that have settings. Each of these commands may have a
// section in the config file.
func sectionsOf(cmds []*cobra.Command) []string {
	var names []string
	for _, cmd := range cmds {
		if len(Of(cmd)) > 0 {
			names = append(names, cmd.Name())
		}
	}
	return names
}

// find looks up a setting by name, first in the given section and then at the top level of the config
// file. It returns nil if neither has the setting.
func (f *File) find(section, name string) *field {
	if f == nil {
		return nil
	}
	if found := f.fields[section][name]; found != nil {
		return found
	}
	return f.fields[""][name]
}

// applyTo sets a flag to the value that f holds. For a list or a map, this value replaces all of the flag's
// earlier entries.
func (f *field) applyTo(flag *pflag.Flag) error {
	v, ours := flag.Value.(*value)
	switch {
	case ours && v.reset != nil:
		v.reset()
	case f.list:
		return errors.New("expected one value, not a list")
	}
	for _, text := range f.texts {
		if err := flag.Value.Set(text); err != nil {
			return err
		}
	}
	return nil
}

// check validates each setting in the config file. To do so, it assigns the value to the matching flag
// in cmds. Problems are recorded in f.faults.
func (f *File) check(cmds []*cobra.Command) {
	known := map[string]map[string]*pflag.Flag{"": {}}
	for _, cmd := range cmds {
		known[cmd.Name()] = map[string]*pflag.Flag{}
		for _, flag := range Of(cmd) {
			known[cmd.Name()][flag.Name] = flag
			known[""][flag.Name] = flag
		}
	}
	for section, fields := range f.fields {
		for name, found := range fields {
			f.checkField(section, name, found, known)
		}
	}
}

func (f *File) checkField(section, name string, found *field, known map[string]map[string]*pflag.Flag) {
	path := strings.TrimPrefix(section+"."+name, ".")
	flag := known[section][name]
	switch {
	case flag == nil && section != "" && known[""][name] != nil:
		f.fault(found, path, "is not a setting of "+section, "it belongs to another command; see millrace config")
	case flag == nil:
		f.fault(found, path, "is not a setting", jobspec.DidYouMean(name, slices.Sorted(maps.Keys(known[section])), "millrace config lists all settings"))
	default:
		if err := found.applyTo(flag); err != nil {
			f.fault(found, path, "can't be used", err.Error())
		}
	}
}

func (f *File) fault(at *field, path, problem, meant string) {
	f.faults = append(f.faults, jobspec.Fault{
		File: f.Path, Line: at.line, Column: at.column, Path: path, Problem: problem, Meant: meant,
	})
}

// parse reads the file's settings from YAML data. The parameter sections holds the command names that
// may start a section. An empty file is valid.
func (f *File) parse(data []byte, sections []string) {
	defer func() {
		if recover() != nil { // the YAML library panics on some malformed input
			f.fault(&field{line: 1, column: 1}, "the file", "can't be read as YAML", "simplify it")
		}
	}()
	file, err := parser.ParseBytes(bytes.TrimPrefix(data, []byte("\xef\xbb\xbf")), 0, parser.AllowDuplicateMapKey())
	if err != nil {
		f.syntaxFault(err)
		return
	}
	for _, doc := range file.Docs {
		switch doc.Body.(type) {
		case nil, *ast.CommentGroupNode, *ast.NullNode:
		default:
			f.parseSection("", doc.Body, sections)
		}
	}
}

func (f *File) syntaxFault(err error) {
	at := &field{line: 1, column: 1}
	problem := err.Error()
	if e, ok := err.(yaml.Error); ok {
		problem = e.GetMessage()
		if token := e.GetToken(); token != nil && token.Position != nil {
			at.line = token.Position.Line
			at.column = token.Position.Column
		}
	}
	f.fault(at, "the file", "can't be read as YAML", problem)
}

// parseSection reads the fields of one section. An empty section name means the file's top level.
func (f *File) parseSection(section string, node ast.Node, sections []string) {
	fields, ok := pairsOf(node)
	if !ok {
		f.fault(fieldAt(node), cmp.Or(section, "the file"), "has no fields", "expected names with values, such as slots: 4")
		return
	}
	if f.fields[section] == nil {
		f.fields[section] = map[string]*field{}
	}
	for _, pair := range fields {
		name := keyName(pair.Key)
		if section == "" && slices.Contains(sections, name) {
			f.parseSection(name, pair.Value, nil)
			continue
		}
		f.parseField(section, name, pair)
	}
}

func (f *File) parseField(section, name string, pair *ast.MappingValueNode) {
	found := fieldAt(pair.Key)
	path := strings.TrimPrefix(section+"."+name, ".")
	if before := f.fields[section][name]; before != nil {
		f.fault(found, path, "appears twice", fmt.Sprintf("it is already set in line %d", before.line))
		return
	}
	if !found.read(pair.Value) {
		f.fault(found, path, "has an invalid value", "expected text, a number, or a list or map of them")
		return
	}
	f.fields[section][name] = found
}
