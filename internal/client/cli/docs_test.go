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

var update = goflag.Bool("update", false, "rewrite the generated parts of docs/")

const (
	projectRoot = "../../../"
	docs        = projectRoot + "docs/"
)

// pages returns the text of every Markdown page of the project, by path.
func pages(t *testing.T) map[string]string {
	t.Helper()
	texts := map[string]string{}
	for _, path := range projectFiles(t) {
		if filepath.Ext(path) == ".md" {
			texts[path] = page(t, path)
		}
	}
	return texts
}

// projectFiles returns the paths of the project's files, except hidden folders, test data and build output.
func projectFiles(t *testing.T) []string {
	t.Helper()
	var paths []string
	err := filepath.WalkDir(projectRoot, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || path == projectRoot {
			return err
		}
		skipped := entry.Name()[0] == '.' || slices.Contains([]string{"testdata", "bin", "dist"}, entry.Name())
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

func page(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestDocsLinksAndAnchorsExist(t *testing.T) {
	link := regexp.MustCompile(`\]\(([^)#:]*)(?:#([^)]*))?\)`)
	for path, text := range pages(t) {
		for _, found := range link.FindAllStringSubmatch(prose(text), -1) {
			target, anchor := path, found[2]
			if found[1] != "" {
				target = filepath.Join(filepath.Dir(path), found[1])
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s links to %s: %v", path, found[1], err)
			} else if anchor != "" && !slices.Contains(anchors(page(t, target)), anchor) {
				t.Errorf("%s links to %s#%s: no such heading", path, found[1], anchor)
			}
		}
	}
}

// Comments, messages and deployment files refer to documentation pages by their path from the project's root. Each
// such page must exist.
func TestDocsMentionedElsewhereExist(t *testing.T) {
	mention := regexp.MustCompile(`\bdocs/([\w/-]+\.md)(?:#([\w-]+))?`)
	for _, path := range projectFiles(t) {
		if info, err := os.Stat(path); err != nil || info.Size() > 1<<20 {
			continue // a binary or a data file
		}
		for _, found := range mention.FindAllStringSubmatch(page(t, path), -1) {
			target, anchor := docs+found[1], found[2]
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s names %s: %v", path, found[0], err)
			} else if anchor != "" && !slices.Contains(anchors(page(t, target)), anchor) {
				t.Errorf("%s names %s: no such heading", path, found[0])
			}
		}
	}
}

func TestDocsIndexesAreComplete(t *testing.T) {
	for _, index := range []struct{ folder, pattern string }{
		{docs, "guides/*.md"}, {docs, "reference/*.md"}, {projectRoot + "examples/", "*"},
	} {
		text := page(t, index.folder+"README.md")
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

// prose returns a page without its code blocks.
func prose(text string) string { return regexp.MustCompile("(?s)```.*?```").ReplaceAllString(text, "") }

// anchors returns the anchors that GitHub gives to the headings of a page.
func anchors(text string) []string {
	var all []string
	punctuation := regexp.MustCompile(`[^\w -]`)
	for _, found := range regexp.MustCompile(`(?m)^#+ (.*)`).FindAllStringSubmatch(prose(text), -1) {
		all = append(all, strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(found[1]), ""), " ", "-"))
	}
	return all
}

func TestDocsShowValidJobFiles(t *testing.T) {
	block := regexp.MustCompile("(?s)```yaml\n(.*?)```")
	for path, text := range pages(t) {
		for _, found := range block.FindAllStringSubmatch(text, -1) {
			if _, err := jobspec.ParseJob([]byte(found[1]), path); err != nil {
				t.Error(err)
			}
		}
	}
}

// The programs in the docs match the files in examples/, which other tests run.
func TestDocsShowExamplesAsTheyAre(t *testing.T) {
	block := regexp.MustCompile("(?s)```(?:go|python)\n(.*?)```")
	var examples strings.Builder
	for _, pattern := range []string{"*.go", "*.py"} {
		paths, _ := filepath.Glob("../../../examples/*/" + pattern)
		for _, path := range paths {
			examples.WriteString(page(t, path))
		}
	}
	for path, text := range pages(t) {
		for _, found := range block.FindAllStringSubmatch(text, -1) {
			whole := strings.Contains(found[1], "import ") || strings.Count(found[1], "\n") > 10
			if (whole || path == filepath.Join(projectRoot, "README.md")) && !strings.Contains(dense(examples.String()), dense(found[1])) {
				t.Errorf("%s shows a program that is no example:\n%s", path, found[1])
			}
		}
	}
}

// dense removes the empty lines of a text.
func dense(text string) string { return regexp.MustCompile(`\n\s*\n`).ReplaceAllString(text, "\n") }

func TestDocsNameExistingFlags(t *testing.T) {
	named := regexp.MustCompile(`\bmillrace [^\n]*`)
	flags := regexp.MustCompile(`(?:^|[\s` + "`" + `])--([a-z][a-z-]*)`)
	root := docsApp(t).root()
	root.InitDefaultHelpCmd()
	for path, text := range pages(t) {
		for _, line := range named.FindAllString(text, -1) {
			line, _, _ = strings.Cut(line, " -- ") // the rest is for another program
			for _, found := range flags.FindAllStringSubmatch(withoutQuotes(line), -1) {
				if !anyHas(root, found[1]) {
					t.Errorf("%s names the flag --%s in: %s", path, found[1], line)
				}
			}
		}
	}
}

// withoutQuotes removes quoted strings from a line, because they may hold other programs' flags.
func withoutQuotes(line string) string {
	quoted := regexp.MustCompile(`'[^']*'|"[^"]*"`)
	return quoted.ReplaceAllString(line, "")
}

func anyHas(cmd *cobra.Command, name string) bool {
	if name == "help" || cmd.Flags().Lookup(name) != nil || cmd.PersistentFlags().Lookup(name) != nil {
		return true
	}
	return slices.ContainsFunc(cmd.Commands(), func(c *cobra.Command) bool { return anyHas(c, name) })
}

func docsApp(t *testing.T) *app {
	t.Helper()
	functions, err := function.NewRegistry()
	if err != nil {
		t.Fatal(err)
	}
	return &app{functions: functions}
}

// The reference documents every field of the events. This covers the summary that --json prints too.
func TestDocsListTheFieldsOfEvents(t *testing.T) {
	text := page(t, docs+"reference/monitoring.md")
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
	fieldsBegin = "<!-- fields: begin; go test ./internal/client/cli -run TestDocs -update -->\n"
	fieldsEnd   = "<!-- fields: end -->"
)

// The job file's reference is generated from its schema.
func TestDocsListEveryField(t *testing.T) {
	generated(t, docs+"reference/job-file.md", fieldsBegin, reference(t), fieldsEnd)
}

// part holds the keywords of a JSON schema that the reference uses.
type part struct {
	Ref         string           `json:"$ref"`
	Type        string           `json:"type"`
	Title       string           `json:"title"`
	Description string           `json:"description"`
	Properties  map[string]*part `json:"properties"`
	Defs        map[string]*part `json:"$defs"`
	Required    []string         `json:"required"`
	Items       *part            `json:"items"`
	OneOf       []*part          `json:"oneOf"`
	AnyOf       []*part          `json:"anyOf"`
	Const       string           `json:"const"`
	Pattern     string           `json:"pattern"`
}

func reference(t *testing.T) string {
	t.Helper()
	var root part
	if err := json.Unmarshal(jobspec.Schema(), &root); err != nil {
		t.Fatal(err)
	}
	r := fieldTables{defs: root.Defs, titles: map[string]string{}}
	return r.table("Top level", "", &root, (&pb.JobSpec{}).ProtoReflect().Descriptor())
}

// fieldTables writes one table for each message of the schema.
type fieldTables struct {
	defs   map[string]*part
	titles map[string]string // the titles of the tables so far, by message
}

// table returns the table of a message, followed by the tables of its nested messages.
func (r fieldTables) table(title, prefix string, p *part, m protoreflect.MessageDescriptor) string {
	var b, nested strings.Builder
	fmt.Fprintf(&b, "### %s\n%s\n\n| field, flag | type | class | only for | meaning |\n|---|---|---|---|---|\n", title, p.Description)
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		name := string(field.Name())
		f, path := p.Properties[name], prefix+name
		kind := f.kind()
		if message := f.target(); message != "" {
			if field.IsList() {
				path += "[]"
			}
			if r.titles[message] == "" {
				r.titles[message] = path
				nested.WriteString(r.table(path, path+".", r.defs[message], field.Message()))
			}
			kind = fmt.Sprintf("[%s](#%s)", kind, anchors("# " + r.titles[message])[0])
		}
		if slices.Contains(p.Required, name) {
			kind += ", required"
		}
		fmt.Fprintf(&b, "| `%s`%s | %s | %s | %s | %s |\n", name, flagsOfField(path), kind,
			jobspec.ShortName(jobspec.ClassOf(field)), strings.Join(jobspec.AppliesTo(field), "; "), strings.ReplaceAll(f.Description, "|", `\|`))
	}
	return b.String() + "\n" + nested.String()
}

// flagsOfField returns the flags that set a field, as one string in which a comma precedes each flag.
func flagsOfField(path string) (flags string) {
	for _, known := range jobflags.Fields() {
		if known.Path == path {
			flags += ", `--" + known.Flag + "`"
		}
	}
	return flags
}

// target returns the name of the definition that a field refers to, or "".
func (p *part) target() string {
	if p.Items != nil {
		p = p.Items
	}
	return strings.TrimPrefix(p.Ref, "#/$defs/")
}

// kind describes a field's type in words.
func (p *part) kind() string {
	switch {
	case p.Items != nil:
		return "list"
	case p.Ref != "":
		return "object"
	case p.Title != "":
		return p.Title
	case len(p.AnyOf) > 0 && p.AnyOf[0].Type == "boolean":
		return "boolean, " + p.AnyOf[1].choices()
	case len(p.AnyOf) > 0:
		return "size"
	case len(p.OneOf) > 0:
		return p.choices()
	case p.Type == "object":
		return "map"
	case strings.Contains(p.Pattern, "ms"):
		return "duration"
	}
	return p.Type
}

func (p *part) choices() string {
	words := make([]string, len(p.OneOf))
	for i, value := range p.OneOf {
		words[i] = "`" + value.Const + "`"
	}
	return strings.Join(words, ", ")
}
