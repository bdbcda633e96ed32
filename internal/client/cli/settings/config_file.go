package settings

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/goccy/go-yaml/ast"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// A config file is validated by assigning each value to the matching flag, so that a value has the same syntax as on
// the command line. Reading doesn't stop at an error, so the user sees all problems at once.
//
// The values come from the syntax tree, because yaml.Unmarshal would turn a label such as 007 or 1.10 into 7 or 1.1,
// and would lose the line numbers that errors and `millrace config` show.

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
	flagsBySection   map[string]map[string]*pflag.Flag // indexed in the same way; used only while the file is read
	validationErrors jobspec.Faults
}

// configEntry is one setting in the config file.
type configEntry struct {
	rawValues []string // the value as text; a YAML list or mapping has one text per entry
	isList    bool
	line      int
}

// ReadConfigFile reads a config file, and checks it against the settings of the given commands. The error lists
// every problem with its position. The check overwrites the commands' flag values, so the caller must
// not run these commands afterwards.
func ReadConfigFile(path string, cmds []*cobra.Command) (*ConfigFile, error) {
	data, err := readFileWithLimit(path, MaxConfigFileBytes)
	if err != nil {
		return nil, fmt.Errorf("config file: %w", err)
	}

	documents, fault := jobspec.ParseYAMLDocuments(bom.Trim(data))
	if fault != nil {
		fault.File = path
		fault.Path = "the file"
		return nil, jobspec.Faults{*fault}
	}

	f := &ConfigFile{Path: path, entriesBySection: map[string]map[string]*configEntry{}, flagsBySection: settingFlags(cmds)}
	for _, document := range documents {
		if document.Type() != ast.NullType {
			f.readSection("", document)
		}
	}
	if len(f.validationErrors) > 0 {
		return nil, f.validationErrors
	}
	return f, nil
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

// settingFlags returns the flags of settings by section and name. Each command that has settings may have a section.
func settingFlags(cmds []*cobra.Command) map[string]map[string]*pflag.Flag {
	sections := map[string]map[string]*pflag.Flag{"": {}}
	for _, cmd := range cmds {
		flags := map[string]*pflag.Flag{}
		for _, flag := range ForCommand(cmd) {
			flags[flag.Name] = flag
			sections[cmd.Name()] = flags
		}
		maps.Copy(sections[""], flags)
	}
	return sections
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

// recordError records a problem at a node. The argument meant says what was expected instead.
func (f *ConfigFile) recordError(node ast.Node, path, problem, meant string) {
	at := node.GetToken().Position
	f.validationErrors = append(f.validationErrors, jobspec.Fault{
		File: f.Path, Line: at.Line, Column: at.Column, Path: path, Problem: problem, Meant: meant,
	})
}

// readSection reads the fields of one section. An empty section name means the file's top level.
func (f *ConfigFile) readSection(section string, node ast.Node) {
	mapping, ok := node.(*ast.MappingNode)
	if !ok {
		f.recordError(node, cmp.Or(section, "the file"), "has no fields", "expected names with values, such as slots: 4")
		return
	}

	if f.entriesBySection[section] == nil {
		f.entriesBySection[section] = map[string]*configEntry{}
	}
	for _, pair := range mapping.Values {
		name := pair.Key.GetToken().Value
		if section == "" && name != "" && f.flagsBySection[name] != nil {
			f.readSection(name, pair.Value)
		} else if problem, meant := f.readEntry(section, name, pair); problem != "" {
			f.recordError(pair.Key, strings.TrimPrefix(section+"."+name, "."), problem, meant)
		}
	}
}

// readEntry stores a setting, and validates it by assigning it to its flag. The results are empty if it is valid.
func (f *ConfigFile) readEntry(section, name string, pair *ast.MappingValueNode) (problem, meant string) {
	if before := f.entriesBySection[section][name]; before != nil {
		return "appears twice", fmt.Sprintf("it is already set in line %d", before.line)
	}
	entry := &configEntry{line: pair.Key.GetToken().Position.Line}
	if !entry.parseValue(pair.Value) {
		return "has an invalid value", "expected text, a number, or a list or map of them"
	}
	f.entriesBySection[section][name] = entry

	flags := f.flagsBySection[section]
	switch {
	case flags[name] == nil && f.flagsBySection[""][name] != nil:
		return "is not a setting of " + section, "it belongs to another command; see millrace config"
	case flags[name] == nil:
		return "is not a setting", jobspec.DidYouMean(name, slices.Sorted(maps.Keys(flags)), "millrace config lists all settings")
	}
	if err := entry.applyTo(flags[name]); err != nil {
		return "can't be used", err.Error()
	}
	return "", ""
}

// parseValue stores a YAML value in e.rawValues. A scalar becomes one text. A list becomes one text per item. A
// mapping becomes one NAME=VALUE text per entry. The method returns false for any other value, such as a
// nested list.
func (e *configEntry) parseValue(node ast.Node) bool {
	isValid := true
	textOf := func(scalar ast.Node) string {
		switch n := scalar.(type) {
		case *ast.LiteralNode:
			return n.Value.Value
		case *ast.StringNode, *ast.IntegerNode, *ast.FloatNode, *ast.BoolNode:
			return n.GetToken().Value
		}
		isValid = false
		return ""
	}

	switch n := node.(type) {
	case *ast.MappingNode:
		e.isList = true
		for _, pair := range n.Values {
			e.rawValues = append(e.rawValues, joinList([]string{pair.Key.GetToken().Value + "=" + textOf(pair.Value)}))
		}
	case *ast.SequenceNode:
		e.isList = true
		for _, item := range n.Values {
			e.rawValues = append(e.rawValues, joinList([]string{textOf(item)}))
		}
	default:
		e.rawValues = []string{textOf(node)}
	}
	return isValid
}
