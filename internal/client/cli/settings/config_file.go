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

// A config file is read in two passes. The first parses the YAML into entries that hold their values as text, and the
// second validates each entry by assigning it to the matching flag, so that a value has the same syntax as on the
// command line. Neither pass stops at an error, so the user sees all problems at once.

// MaxConfigFileBytes is the size limit of a config file.
const MaxConfigFileBytes = 1 << 20

// ConfigFile is a parsed config file. Its keys are flag names. A key at the top level applies to all
// commands, and a key in a command's section applies only to that command.
type ConfigFile struct {
	// Path is the file's path.
	Path string

	// entriesBySection is indexed by section, and then by key. A section is a command's name. The top level is
	// the section "".
	entriesBySection map[string]map[string]*configEntry
	validationErrors jobspec.Faults
}

// configEntry is one setting in the config file, with its position.
type configEntry struct {
	rawValues    []string // the value as text; a YAML list or mapping has one text per entry
	isList       bool
	line, column int
}

// ReadConfigFile reads a config file, and checks it against the settings of the given commands. The error lists
// every problem with its position. The check overwrites the commands' flag values, so the caller must
// not run these commands afterwards.
func ReadConfigFile(path string, cmds []*cobra.Command) (*ConfigFile, error) {
	data, err := readFileWithLimit(path, MaxConfigFileBytes)
	if err != nil {
		return nil, fmt.Errorf("config file: %w", err)
	}

	f := &ConfigFile{Path: path, entriesBySection: map[string]map[string]*configEntry{}}
	f.parse(data, sectionNames(cmds))
	f.validateEntries(cmds)
	if len(f.validationErrors) == 0 {
		return f, nil
	}

	slices.SortStableFunc(f.validationErrors, func(a, b jobspec.Fault) int {
		return cmp.Or(cmp.Compare(a.Line, b.Line), cmp.Compare(a.Column, b.Column))
	})
	return nil, f.validationErrors
}

func readFileWithLimit(path string, limit int64) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	data, err := io.ReadAll(io.LimitReader(file, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(data)) > limit {
		return nil, fmt.Errorf("%s has more than %d bytes", path, limit)
	}
	return data, nil
}

// sectionNames returns the names of the commands that have settings. Each of these commands may have a
// section in the config file.
func sectionNames(cmds []*cobra.Command) []string {
	var names []string
	for _, cmd := range cmds {
		if len(ForCommand(cmd)) > 0 {
			names = append(names, cmd.Name())
		}
	}
	return names
}

// findEntry looks up a setting by name, first in the given section and then at the top level of the config
// file. It returns nil if neither has the setting.
func (f *ConfigFile) findEntry(section, name string) *configEntry {
	if f == nil {
		return nil
	}
	if found := f.entriesBySection[section][name]; found != nil {
		return found
	}
	return f.entriesBySection[""][name]
}

// applyTo sets a flag to the entry's value. For a list or a map, this value replaces all of the flag's
// earlier entries.
func (e *configEntry) applyTo(flag *pflag.Flag) error {
	v, isFlagValue := flag.Value.(*flagValue)
	switch {
	case isFlagValue && v.reset != nil:
		v.reset()
	case e.isList:
		return errors.New("expected one value, not a list")
	}

	for _, text := range e.rawValues {
		if err := flag.Value.Set(text); err != nil {
			return err
		}
	}
	return nil
}

// validateEntries validates each setting in the config file. To do so, it assigns the value to the matching flag
// in cmds. Problems are recorded in f.validationErrors.
func (f *ConfigFile) validateEntries(cmds []*cobra.Command) {
	flagsBySection := map[string]map[string]*pflag.Flag{"": {}}
	for _, cmd := range cmds {
		flagsBySection[cmd.Name()] = map[string]*pflag.Flag{}
		for _, flag := range ForCommand(cmd) {
			flagsBySection[cmd.Name()][flag.Name] = flag
			flagsBySection[""][flag.Name] = flag
		}
	}

	for section, fields := range f.entriesBySection {
		for name, found := range fields {
			f.validateEntry(section, name, found, flagsBySection)
		}
	}
}

func (f *ConfigFile) validateEntry(section, name string, entry *configEntry, flagsBySection map[string]map[string]*pflag.Flag) {
	path := strings.TrimPrefix(section+"."+name, ".")
	flag := flagsBySection[section][name]
	switch {
	case flag == nil && section != "" && flagsBySection[""][name] != nil:
		f.recordError(entry, path, "is not a setting of "+section, "it belongs to another command; see millrace config")
	case flag == nil:
		f.recordError(entry, path, "is not a setting", jobspec.DidYouMean(name, slices.Sorted(maps.Keys(flagsBySection[section])), "millrace config lists all settings"))
	default:
		if err := entry.applyTo(flag); err != nil {
			f.recordError(entry, path, "can't be used", err.Error())
		}
	}
}

// recordError records a problem with an entry. The argument meant says what was expected instead.
func (f *ConfigFile) recordError(at *configEntry, path, problem, meant string) {
	f.validationErrors = append(f.validationErrors, jobspec.Fault{
		File: f.Path, Line: at.line, Column: at.column, Path: path, Problem: problem, Meant: meant,
	})
}

// parse reads the file's settings from YAML data. The parameter sections holds the command names that
// may start a section. An empty file is valid.
func (f *ConfigFile) parse(data []byte, sections []string) {
	defer func() {
		if recover() != nil { // the YAML library panics on some malformed input
			f.recordError(&configEntry{line: 1, column: 1}, "the file", "can't be read as YAML", "simplify it")
		}
	}()

	const byteOrderMark = "\xef\xbb\xbf"
	file, err := parser.ParseBytes(bytes.TrimPrefix(data, []byte(byteOrderMark)), 0, parser.AllowDuplicateMapKey())
	if err != nil {
		f.recordSyntaxError(err)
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

func (f *ConfigFile) recordSyntaxError(err error) {
	at := &configEntry{line: 1, column: 1}
	problem := err.Error()
	if e, ok := err.(yaml.Error); ok {
		problem = e.GetMessage()
		if token := e.GetToken(); token != nil && token.Position != nil {
			at.line = token.Position.Line
			at.column = token.Position.Column
		}
	}
	f.recordError(at, "the file", "can't be read as YAML", problem)
}

// parseSection reads the fields of one section. An empty section name means the file's top level.
func (f *ConfigFile) parseSection(section string, node ast.Node, sections []string) {
	fields, ok := mappingEntries(node)
	if !ok {
		f.recordError(newEntryAt(node), cmp.Or(section, "the file"), "has no fields", "expected names with values, such as slots: 4")
		return
	}

	if f.entriesBySection[section] == nil {
		f.entriesBySection[section] = map[string]*configEntry{}
	}
	for _, pair := range fields {
		name := keyName(pair.Key)
		if section == "" && slices.Contains(sections, name) {
			f.parseSection(name, pair.Value, nil)
			continue
		}
		f.parseEntry(section, name, pair)
	}
}

func (f *ConfigFile) parseEntry(section, name string, pair *ast.MappingValueNode) {
	entry := newEntryAt(pair.Key)
	path := strings.TrimPrefix(section+"."+name, ".")
	if before := f.entriesBySection[section][name]; before != nil {
		f.recordError(entry, path, "appears twice", fmt.Sprintf("it is already set in line %d", before.line))
		return
	}
	if !entry.parseValue(pair.Value) {
		f.recordError(entry, path, "has an invalid value", "expected text, a number, or a list or map of them")
		return
	}
	f.entriesBySection[section][name] = entry
}
