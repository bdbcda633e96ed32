package planner

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job's definition is the set of options that must stay the same in all runs that share a bookmark. It includes
// no folder names, so that a project can be moved. It also leaves out limits, variables, the content of code
// files, and the input's options.

// These entries of the definition determine the rows that a run computes. Their names appear in messages.
const (
	paramsEntry = "a parameter (--param)"
	stagesEntry = "the query or command"
)

// checkDefinition refuses a job whose parameters, stages or output differ from those of the earlier runs.
func (p *planner) checkDefinition(ctx context.Context) error {
	if p.bookmark == nil {
		return nil
	}
	if err := p.define(paramsEntry, hashOf(&pb.JobSpec{Params: p.spec.GetParams()})); err != nil {
		return err
	}
	spec := proto.CloneOf(&pb.JobSpec{Stages: p.realSpec().GetStages()})
	for _, query := range jobspec.Queries(spec) {
		outline, err := p.catalog.Outline(ctx, *query, p.plan.GetTable().GetName())
		if err != nil {
			return err
		}
		*query = outline
	}
	for _, s := range jobspec.Stages(spec) {
		p.noteChangedCode(s)
		keepDefinition(s)
	}
	// Also hash the commands with their full paths. The loop below shortens a path only if its file exists, which
	// may change between runs.
	asWritten := hashOf(spec)
	for _, s := range jobspec.Stages(spec) {
		if s.GetCommand() != "" {
			s.Processor = &pb.Stage_Command{Command: commandWord.ReplaceAllStringFunc(s.GetCommand(), p.withoutFolder)}
		}
	}
	return cmp.Or(p.define(stagesEntry, asWritten, hashOf(spec)), p.define("the form of the output", hashOf(endpoint.OutputOf(p.realSpec().GetSink()).Form)))
}

// commandWord matches a word of a command that may name a file.
var commandWord = regexp.MustCompile(`[^\s'"=<>|;&()]+`)

// noteChangedCode tells the user of an incremental job if a stage's Python module or script was edited since the
// last commit, or a file that it imports.
func (p *planner) noteChangedCode(s *pb.Stage) {
	if !p.spec.GetIncremental() || p.bookmark.Repeats() {
		return
	}
	compare := func(name, path, version string) {
		if version == "" {
			return
		}
		imports := p.remember("imports of "+name, p.importsVersion(path))
		if p.remember("code of "+name, version) == otherValue {
			p.addNote(note.CodeChanged.New("code", name))
		} else if imports == otherValue {
			p.addNote(note.CodeChanged.New("code", "a Python file that "+name+" may import"))
		}
	}
	if path, function, ok := jobspec.SplitPython(s.GetPython()); ok {
		compare(filepath.Base(path)+":"+function, path, jobspec.ModuleVersion(s))
	}
	for i, word := range commandWord.FindAllString(s.GetCommand(), -1) {
		if jobspec.IsScript(word) || i == 0 && strings.HasPrefix(word, "./") {
			path := filepath.Clean(word)
			compare(path, path, p.scriptVersion(path))
		}
	}
}

// compareTables is like noteChangedCode, for the lookup tables. It also computes the hashes that identify what this run
// does with a file. It precedes the listing of the source, because planning ends there if nothing is new.
func (p *planner) compareTables(ctx context.Context) error {
	if p.increment == nil || p.bookmark.Repeats() {
		return nil
	}
	tables, err := p.lookupTables(ctx)
	if err != nil {
		return err
	}
	var all []string
	for _, t := range tables {
		var versions strings.Builder
		for _, f := range t.GetFiles().GetFragments() {
			versions.WriteString(source.VersionOf(f) + "\n")
		}
		if p.remember("the table "+t.GetName(), versions.String()) == otherValue {
			p.addNote(note.TableChanged.New("name", t.GetName()))
			p.increment.mustCommit = true
		}
		all = append(all, versions.String())
	}
	for stages := range strings.FieldsSeq(p.bookmark.Definition[stagesEntry]) {
		hash := sha256.Sum256(fmt.Appendln(nil, stages, p.bookmark.Definition[paramsEntry], all))
		p.increment.definitions = append(p.increment.definitions, fmt.Sprintf("%.8x", hash))
	}
	p.increment.definitions = slices.Compact(p.increment.definitions)
	return nil
}

// lookupTables lists and returns the tables that the job's queries read, and those that its programs and functions
// receive beside their input.
func (p *planner) lookupTables(ctx context.Context) ([]*workpb.Table, error) {
	tables := slices.Clone(p.tables)
	if !slices.ContainsFunc(jobspec.Stages(p.spec), jobspec.RunsUsersCode) {
		return tables, nil
	}
	for _, t := range p.named {
		if slices.Contains(tables, t) || t.GetName() == p.plan.GetTable().GetName() {
			continue
		}
		in, err := p.openTable(ctx, t)
		if err != nil {
			return nil, err
		}
		if !in.hasRecords() {
			tables = append(tables, t)
		}
	}
	return tables, p.listTables(ctx, tables)
}

// comparison says how a value differs from that of the bookmark's last commit.
type comparison int

const (
	firstValue comparison = iota
	sameValue
	otherValue
)

// remember is like define, for an entry that may change.
func (p *planner) remember(what, value string) comparison {
	hash := fmt.Sprintf("%.8x", sha256.Sum256([]byte(value)))
	p.bookmark.Definition[what] = hash
	switch p.bookmark.Head.GetDefinition()[what] {
	case "":
		return firstValue
	case hash:
		return sameValue
	}
	return otherValue
}

// scriptVersion returns the SHA-256 of a script. It returns "" if the file is large or can't be read.
func (p *planner) scriptVersion(path string) string {
	const maxScriptBytes = 4 << 20
	if upload := p.programUpload(path); upload != nil {
		return fmt.Sprintf("%x", upload.GetSha256())
	}
	if info, err := p.deps.Roots.Stat(path); err != nil || !info.Mode().IsRegular() || info.Size() > maxScriptBytes {
		return ""
	}
	text, err := p.deps.Roots.ReadFile(path)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

// importsVersion is like scriptVersion, for the user's own modules that a Python file imports. Without Deps.Imports,
// it covers all other uploaded modules.
func (p *planner) importsVersion(path string) string {
	if filepath.Ext(path) != ".py" {
		return ""
	}
	var files, versions []string
	if p.deps.Imports != nil {
		files = p.deps.Imports(path)
	} else {
		for _, u := range p.job.GetUploads() {
			if u.GetProgram() && u != p.programUpload(path) {
				files = append(files, u.GetPath())
			}
		}
	}
	for _, file := range files {
		if filepath.Ext(file) == ".py" {
			versions = append(versions, p.scriptVersion(file))
		}
	}
	slices.Sort(versions)
	return strings.Join(versions, " ")
}

// programUpload returns the uploaded file with the given path, among the files that the client has sent for the
// job's programs. It returns nil if there is none.
func (p *planner) programUpload(path string) *pb.Upload {
	for _, u := range p.job.GetUploads() {
		if u.GetProgram() && (u.GetName() == path || u.GetPath() == path) {
			return u
		}
	}
	return nil
}

// checkTimeZone fails if the job's time zone differs from the zone of the earlier runs. The zone often differs
// between a shell and cron, so it is checked only if a query may depend on it.
func (p *planner) checkTimeZone() error {
	hasZone := func(c *workpb.Column) bool {
		isZoned := strings.Contains(c.GetType(), "TIME ZONE") || strings.Contains(c.GetType(), "TIMESTAMPTZ")
		return isZoned && catalog.Mentions(p.spec, func(word string) bool { return sqlname.Equal(word, c.GetName()) })
	}
	makesZone := func(word string) bool {
		return slices.Contains([]string{"timestamptz", "to_timestamp", "make_timestamptz"}, sqlname.Fold(word))
	}
	if !slices.ContainsFunc(p.source.columns, hasZone) && !catalog.Mentions(p.spec, makesZone) {
		return nil
	}
	return p.define("the time zone (--time-zone)", p.timeZone())
}

// define sets one entry of the job's definition in the bookmark, and fails if the entry has changed in a way that
// isn't allowed. The arguments are the entry's name, and the equivalent spellings of its value. The entry counts
// as unchanged if the earlier runs had any of these spellings.
func (p *planner) define(what string, spellings ...string) error {
	d := p.bookmark
	earlier := strings.Fields(d.Head.GetDefinition()[what])
	changed := len(earlier) > 0 && !slices.ContainsFunc(spellings, func(s string) bool { return slices.Contains(earlier, s) })
	p.changedQuery = p.changedQuery || changed
	if d.Repeats() { // retrying an old job must not restore its old definition
		return nil
	}
	if changed && !p.isUpdate() && !p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP) {
		use := "to apply that to new input only"
		if p.hasState() {
			use = "if the change comes after the aggregates or the DISTINCT, as in names or ORDER BY"
		} else if p.spec.GetFollow() != nil {
			use = "to continue with it, unless it changes running totals"
		}
		return processor.Refuse(note.QueryChanged.New("what", what, "use", use))
	}
	d.Definition[what] = strings.Join(spellings, " ")
	return nil
}

// keepDefinition removes from a stage the options that may change between runs. The remaining options are the
// stage's definition.
func keepDefinition(s *pb.Stage) {
	s.Cpus = 0
	s.MemoryBytes = 0
	s.Gpus = 0
	s.Labels = nil
	if path, name, ok := jobspec.SplitPython(s.GetPython()); ok {
		s.Processor = &pb.Stage_Python{Python: filepath.Base(path) + ":" + name}
	}
	python := s.GetPythonOptions()
	s.PythonOptions = &pb.PythonOptions{Batches: python.GetBatches(), Args: python.GetArgs()}
	s.CommandOptions = cmp.Or(s.CommandOptions, &pb.CommandOptions{})
	s.CommandOptions.Env = nil
	s.CommandOptions.OkExit = nil
}

// withoutFolder returns the base name of a word in a command, if the word names a file. Other words with slashes,
// such as s/a/b/ or a URL, are returned unchanged.
func (p *planner) withoutFolder(word string) string {
	path := filepath.Clean(word)
	if p.programUpload(path) != nil {
		return filepath.Base(word)
	}
	if info, err := p.deps.Roots.Stat(path); err == nil && info.Mode().IsRegular() {
		return filepath.Base(word)
	}
	return word
}

func hashOf(m proto.Message) string {
	encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // can't fail: jobspec.Check refuses invalid text
	return fmt.Sprintf("%.8x", sha256.Sum256(encoded))
}
