package cli

import (
	"encoding/json"
	goflag "flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/function"
)

// These tests compare the documentation with the code.

var updateDocsFlag = goflag.Bool("update", false, "rewrite the generated parts of docs/")

const (
	projectRoot = "../../../"
	docsDir     = projectRoot + "docs/"
)

// readMarkdownPages returns the text of every Markdown page of the project, by path.
func readMarkdownPages(t *testing.T) map[string]string {
	t.Helper()
	texts := map[string]string{}
	for _, path := range listProjectFiles(t) {
		if filepath.Ext(path) == ".md" {
			texts[path] = readTextFile(t, path)
		}
	}
	return texts
}

// listProjectFiles returns the paths of the project's files, except hidden folders, test data and build output.
func listProjectFiles(t *testing.T) []string {
	t.Helper()
	var paths []string
	err := filepath.WalkDir(projectRoot, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || path == projectRoot {
			return err
		}
		skipped := entry.Name()[0] == '.' || slices.Contains([]string{"testdata", "bin", "dist", "node_modules", "target"}, entry.Name())
		if entry.IsDir() && skipped {
			return fs.SkipDir
		}
		if entry.Type().IsRegular() {
			paths = append(paths, path)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return paths
}

func readTextFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestDocs_LinksAndAnchorsExist(t *testing.T) {
	link := regexp.MustCompile(`\]\(([^)#:]*)(?:#([^)]*))?\)`)
	for path, text := range readMarkdownPages(t) {
		for _, found := range link.FindAllStringSubmatch(withoutCodeBlocks(text), -1) {
			target, anchor := path, found[2]
			if found[1] != "" {
				target = filepath.Join(filepath.Dir(path), found[1])
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s links to %s: %v", path, found[1], err)
			} else if anchor != "" && !slices.Contains(headingAnchors(readTextFile(t, target)), anchor) {
				t.Errorf("%s links to %s#%s: no such heading", path, found[1], anchor)
			}
		}
	}
}

// Comments, messages and deployment files refer to documentation pages by their path from the project's root. Each
// such page must exist.
func TestDocs_PagesMentionedInSourceExist(t *testing.T) {
	mention := regexp.MustCompile(`\bdocs/([\w/-]+\.md)(?:#([\w-]+))?`)
	for _, path := range listProjectFiles(t) {
		if info, err := os.Stat(path); err != nil || info.Size() > 1<<20 {
			continue // a binary or a data file
		}
		for _, found := range mention.FindAllStringSubmatch(readTextFile(t, path), -1) {
			target, anchor := docsDir+found[1], found[2]
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s names %s: %v", path, found[0], err)
			} else if anchor != "" && !slices.Contains(headingAnchors(readTextFile(t, target)), anchor) {
				t.Errorf("%s names %s: no such heading", path, found[0])
			}
		}
	}
}

func TestDocs_IndexesAreComplete(t *testing.T) {
	for _, index := range []struct{ folder, pattern string }{
		{projectRoot, "docs/*.md"}, {projectRoot, "docs/guides/*.md"}, {projectRoot, "docs/reference/*.md"},
		{projectRoot + "examples/", "*"},
	} {
		text := readTextFile(t, index.folder+"README.md")
		names, err := fs.Glob(os.DirFS(index.folder), index.pattern)
		if err != nil || len(names) == 0 {
			t.Fatalf("nothing matches %s%s: %v", index.folder, index.pattern, err)
		}
		for _, name := range names {
			link := regexp.MustCompile(`\]\(` + regexp.QuoteMeta(name) + `[#)]`)
			if name != "README.md" && !link.MatchString(text) {
				t.Errorf("%sREADME.md has no link to %s", index.folder, name)
			}
		}
	}
}

// withoutCodeBlocks returns a page without its code blocks.
func withoutCodeBlocks(text string) string {
	return regexp.MustCompile("(?s)```.*?```").ReplaceAllString(text, "")
}

// headingAnchors returns the anchors that GitHub gives to the headings of a page.
func headingAnchors(text string) []string {
	var all []string
	punctuation := regexp.MustCompile(`[^\w -]`)
	for _, found := range regexp.MustCompile(`(?m)^#+ (.*)`).FindAllStringSubmatch(withoutCodeBlocks(text), -1) {
		all = append(all, strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(found[1]), ""), " ", "-"))
	}
	return all
}

func TestDocs_ShowValidJobFiles(t *testing.T) {
	block := regexp.MustCompile("(?s)```yaml\n(.*?)```")
	for path, text := range readMarkdownPages(t) {
		for _, found := range block.FindAllStringSubmatch(text, -1) {
			if _, err := jobspec.ParseJob([]byte(found[1]), path); err != nil {
				t.Error(err)
			}
		}
	}
}

// The programs in the docs match the files in examples/, which other tests run.
func TestDocs_ProgramsMatchExamples(t *testing.T) {
	block := regexp.MustCompile("(?s)```(?:go|python)\n(.*?)```")
	var examples strings.Builder
	for _, pattern := range []string{"*.go", "*.py"} {
		paths, _ := filepath.Glob("../../../examples/*/" + pattern)
		for _, path := range paths {
			examples.WriteString(readTextFile(t, path))
		}
	}
	for path, text := range readMarkdownPages(t) {
		for _, found := range block.FindAllStringSubmatch(text, -1) {
			whole := strings.Contains(found[1], "import ") || strings.Count(found[1], "\n") > 10
			if (whole || path == filepath.Join(projectRoot, "README.md")) && !strings.Contains(withoutBlankLines(examples.String()), withoutBlankLines(found[1])) {
				t.Errorf("%s shows a program that is no example:\n%s", path, found[1])
			}
		}
	}
}

// withoutBlankLines removes the empty lines of a text.
func withoutBlankLines(text string) string {
	return regexp.MustCompile(`\n\s*\n`).ReplaceAllString(text, "\n")
}

func TestDocs_NameExistingFlags(t *testing.T) {
	named := regexp.MustCompile(`\bmillrace [^\n]*`)
	helmCommands := regexp.MustCompile(`(?m)^helm .*`) // in these, millrace is the name of a release
	flags := regexp.MustCompile(`(?:^|[\s` + "`" + `])--([a-z][a-z-]*)`)
	root := newTestApp(t).rootCommand()
	root.InitDefaultHelpCmd()
	for path, text := range readMarkdownPages(t) {
		text = helmCommands.ReplaceAllString(text, "")
		for _, line := range named.FindAllString(text, -1) {
			line, _, _ = strings.Cut(line, " -- ") // the rest is for another program
			for _, found := range flags.FindAllStringSubmatch(withoutQuotedStrings(line), -1) {
				if !anyCommandHasFlag(root, found[1]) {
					t.Errorf("%s names the flag --%s in: %s", path, found[1], line)
				}
			}
		}
	}
}

// withoutQuotedStrings removes quoted strings from a line, because they may hold other programs' flags.
func withoutQuotedStrings(line string) string {
	quoted := regexp.MustCompile(`'[^']*'|"[^"]*"`)
	return quoted.ReplaceAllString(line, "")
}

func anyCommandHasFlag(cmd *cobra.Command, name string) bool {
	if name == "help" || cmd.Flags().Lookup(name) != nil || cmd.PersistentFlags().Lookup(name) != nil {
		return true
	}
	return slices.ContainsFunc(cmd.Commands(), func(c *cobra.Command) bool { return anyCommandHasFlag(c, name) })
}

func newTestApp(t *testing.T) *app {
	t.Helper()
	functions, err := function.NewRegistry()
	if err != nil {
		t.Fatal(err)
	}
	return &app{functions: functions}
}

// The reference documents every field of the events. This covers the summary that --json prints too.
func TestDocs_ListEveryEventField(t *testing.T) {
	text := readTextFile(t, docsDir+"reference/monitoring.md")
	messages := pb.File_millrace_v1_events_proto.Messages()
	for i := range messages.Len() {
		for fields, j := messages.Get(i).Fields(), 0; j < fields.Len(); j++ {
			if name := string(fields.Get(j).Name()); !regexp.MustCompile("[`.]" + name + "[`.]").MatchString(text) {
				t.Errorf("monitoring.md lacks the field %s", fields.Get(j).FullName())
			}
		}
	}
}

const (
	fieldsBeginMarker = "<!-- fields: begin; go test ./internal/client/cli -run TestDocs -update -->\n"
	fieldsEndMarker   = "<!-- fields: end -->"
)

// The job file's reference is generated from its schema.
func TestDocs_ListEveryJobFileField(t *testing.T) {
	checkGeneratedSection(t, docsDir+"reference/job-file.md", fieldsBeginMarker, formatJobFileReference(t), fieldsEndMarker)
}

// jsonSchemaNode holds the keywords of a JSON schema that the reference uses.
type jsonSchemaNode struct {
	Ref         string                     `json:"$ref"`
	Type        string                     `json:"type"`
	Title       string                     `json:"title"`
	Description string                     `json:"description"`
	Properties  map[string]*jsonSchemaNode `json:"properties"`
	Defs        map[string]*jsonSchemaNode `json:"$defs"`
	Required    []string                   `json:"required"`
	Items       *jsonSchemaNode            `json:"items"`
	OneOf       []*jsonSchemaNode          `json:"oneOf"`
	AnyOf       []*jsonSchemaNode          `json:"anyOf"`
	Const       string                     `json:"const"`
	Pattern     string                     `json:"pattern"`
}

func formatJobFileReference(t *testing.T) string {
	t.Helper()
	var root jsonSchemaNode
	if err := json.Unmarshal(jobspec.JSONSchema(), &root); err != nil {
		t.Fatal(err)
	}
	r := fieldTableFormatter{schemaDefs: root.Defs, titlesByMessage: map[string]string{}}
	return r.formatMessageTables("Top level", "", &root, (&pb.JobSpec{}).ProtoReflect().Descriptor())
}

// fieldTableFormatter writes one table for each message of the schema.
type fieldTableFormatter struct {
	schemaDefs      map[string]*jsonSchemaNode
	titlesByMessage map[string]string // the titles of the tables so far, by message
}

// formatMessageTables returns the table of a message, followed by the tables of its nested messages.
func (r fieldTableFormatter) formatMessageTables(title, prefix string, p *jsonSchemaNode, m protoreflect.MessageDescriptor) string {
	var b, nested strings.Builder
	fmt.Fprintf(&b, "### %s\n%s\n\n| field, flag | type | class | only for | meaning |\n|---|---|---|---|---|\n", title, p.Description)
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		name := string(field.Name())
		f, path := p.Properties[name], prefix+name
		kind := f.formatType()
		if message := f.refName(); message != "" {
			if field.IsList() {
				path += "[]"
			}
			if r.titlesByMessage[message] == "" {
				r.titlesByMessage[message] = path
				nested.WriteString(r.formatMessageTables(path, path+".", r.schemaDefs[message], field.Message()))
			}
			kind = fmt.Sprintf("[%s](#%s)", kind, headingAnchors("# " + r.titlesByMessage[message])[0])
		}
		if slices.Contains(p.Required, name) {
			kind += ", required"
		}
		fmt.Fprintf(&b, "| `%s`%s | %s | %s | %s | %s |\n", name, formatFlagsOfField(path), kind,
			jobspec.EnumShortName(jobspec.FieldOptionClass(field)), strings.Join(jobspec.FormatFieldScopes(field), "; "), strings.ReplaceAll(f.Description, "|", `\|`))
	}
	return b.String() + "\n" + nested.String()
}

// formatFlagsOfField returns the flags that set a field, as one string in which a comma precedes each flag.
func formatFlagsOfField(path string) (flags string) {
	for _, known := range jobflags.FlagFields() {
		if known.Path == path {
			flags += ", `--" + known.Flag + "`"
		}
	}
	return flags
}

// refName returns the name of the definition that a field refers to, or "".
func (n *jsonSchemaNode) refName() string {
	if n.Items != nil {
		n = n.Items
	}
	return strings.TrimPrefix(n.Ref, "#/$defs/")
}

// formatType describes a field's type in words.
func (n *jsonSchemaNode) formatType() string {
	switch {
	case n.Items != nil:
		return "list"
	case n.Ref != "":
		return "object"
	case n.Title != "":
		return n.Title
	case len(n.AnyOf) > 0 && n.AnyOf[0].Type == "boolean":
		return "boolean, " + n.AnyOf[1].formatEnumValues()
	case len(n.AnyOf) > 0:
		return "size"
	case len(n.OneOf) > 0:
		return n.formatEnumValues()
	case n.Type == "object":
		return "map"
	case strings.Contains(n.Pattern, "ms"):
		return "duration"
	}
	return n.Type
}

func (n *jsonSchemaNode) formatEnumValues() string {
	words := make([]string, len(n.OneOf))
	for i, value := range n.OneOf {
		words[i] = "`" + value.Const + "`"
	}
	return strings.Join(words, ", ")
}
