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
	"github.com/millrace/millrace/internal/contract/connectorspec"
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
	paramsDefinitionKey = "a parameter (--param)"
	stagesDefinitionKey = "the query or command"
)

// doubtsDefinitionKey is the entry that says that the doubtful columns of a job's tables keep their text.
const doubtsDefinitionKey = "the type of doubtful columns"

// guessesDoubtfulTableColumns reports whether the job continues a bookmark without doubtsDefinitionKey. Its output then
// holds guessed readings, and because a bookmark stores no columns of tables, the job has to repeat the guesses.
func (p *planner) guessesDoubtfulTableColumns() bool {
	if p.bookmark == nil {
		return false
	}
	earlier := p.bookmark.BaseCommit.GetDefinition()
	return len(earlier) > 0 && earlier[doubtsDefinitionKey] == ""
}

// checkJobMatchesBookmark refuses a job whose parameters, stages or output differ from those of the earlier runs.
func (p *planner) checkJobMatchesBookmark(ctx context.Context) error {
	if p.bookmark == nil {
		return nil
	}
	// Store format 3 requires this entry: without it, a bookmark says that its output has nested values as text.
	p.bookmark.Definition["the type of nested values"] = "JSON"
	if !p.guessesDoubtfulTableColumns() {
		p.bookmark.Definition[doubtsDefinitionKey] = "text"
	}

	if err := p.pinDefinitionEntry(paramsDefinitionKey, hashProto(&pb.JobSpec{Params: p.spec.GetParams()})); err != nil {
		return err
	}

	spec := proto.CloneOf(&pb.JobSpec{Stages: p.originalSpec().GetStages()})
	for _, query := range jobspec.SQLQueryFields(spec) {
		outline, err := p.catalog.NormalizeQuery(ctx, *query, p.plan.GetTable().GetName())
		if err != nil {
			return err
		}
		*query = outline
	}
	for _, s := range jobspec.FlattenedStages(spec) {
		p.warnIfCodeChanged(s)
		stripTunableOptions(s)
	}

	// Also hash the commands with their full paths. The loop below shortens a path only if its file exists, which
	// may change between runs.
	asWritten := hashProto(spec)
	for _, s := range jobspec.FlattenedStages(spec) {
		if s.GetCommand() != "" {
			s.Processor = &pb.Stage_Command{Command: commandWordPattern.ReplaceAllStringFunc(s.GetCommand(), p.baseNameIfFile)}
		}
	}
	if err := p.pinDefinitionEntry(stagesDefinitionKey, asWritten, hashProto(spec)); err != nil {
		return err
	}

	writeOptions := connectorspec.TraitsForSink(p.originalSpec().GetSink()).WriteOptions
	return p.pinDefinitionEntry("the form of the output", hashProto(writeOptions))
}

// commandWordPattern matches a word of a command that may name a file.
var commandWordPattern = regexp.MustCompile(`[^\s'"=<>|;&()]+`)

// warnIfCodeChanged tells the user of an incremental job if a stage's Python module or script was edited since the
// last commit, or a file that it imports.
func (p *planner) warnIfCodeChanged(s *pb.Stage) {
	if !p.spec.GetIncremental() || p.bookmark.IsReplanned() {
		return
	}
	compare := func(name, path, version string) {
		if version == "" {
			return
		}
		imports := p.updateDefinitionEntry("imports of "+name, p.hashImportedModules(path))
		if p.updateDefinitionEntry("code of "+name, version) == entryChanged {
			p.addNote(note.CodeChanged.New("code", name))
		} else if imports == entryChanged {
			p.addNote(note.CodeChanged.New("code", "a Python file that "+name+" may import"))
		}
	}

	if path, function, ok := jobspec.ParsePythonReference(s.GetPython()); ok {
		compare(filepath.Base(path)+":"+function, path, jobspec.ModuleVersion(s))
	}
	for _, path := range scriptsInCommand(s.GetCommand()) {
		compare(path, path, p.hashScript(path))
	}
}

// scriptsInCommand returns the words of a command that look like the paths of scripts.
func scriptsInCommand(command string) (paths []string) {
	for i, word := range commandWordPattern.FindAllString(command, -1) {
		if jobspec.HasScriptExtension(word) || i == 0 && strings.HasPrefix(word, "./") {
			paths = append(paths, filepath.Clean(word))
		}
	}
	return paths
}

// recordLookupTableVersions warns if a lookup table has changed since the last commit. It also computes the hashes that
// identify what this run does with a file. It must run before the source is listed, because planning ends there if
// nothing is new.
func (p *planner) recordLookupTableVersions(ctx context.Context) error {
	if p.incremental == nil || p.bookmark.IsReplanned() {
		return nil
	}

	tables, err := p.listLookupTables(ctx)
	if err != nil {
		return err
	}

	var all []string
	for _, t := range tables {
		var versions strings.Builder
		for _, f := range t.GetFiles().GetFragments() {
			versions.WriteString(source.FileVersion(f) + "\n")
		}
		if p.updateDefinitionEntry("the table "+t.GetName(), versions.String()) == entryChanged {
			p.addNote(note.TableChanged.New("name", t.GetName()))
			p.incremental.mustCommit = true
		}
		all = append(all, versions.String())
	}

	for stages := range strings.FieldsSeq(p.bookmark.Definition[stagesDefinitionKey]) {
		hash := sha256.Sum256(fmt.Appendln(nil, stages, p.bookmark.Definition[paramsDefinitionKey], all))
		p.incremental.definitionHashes = append(p.incremental.definitionHashes, fmt.Sprintf("%.8x", hash))
	}
	p.incremental.definitionHashes = slices.Compact(p.incremental.definitionHashes)
	return nil
}

// listLookupTables lists and returns the tables that the job's queries read, and those that its programs and functions
// receive beside their input.
func (p *planner) listLookupTables(ctx context.Context) ([]*workpb.Table, error) {
	tables := slices.Clone(p.tables)
	if !slices.ContainsFunc(jobspec.FlattenedStages(p.spec), jobspec.RunsUserCode) {
		return tables, nil
	}

	for _, t := range p.declaredTables {
		if slices.Contains(tables, t) || t.GetName() == p.plan.GetTable().GetName() {
			continue
		}
		in, err := p.openTable(ctx, t)
		if err != nil {
			return nil, err
		}
		if !in.isConnectorOnly() {
			tables = append(tables, t)
		}
	}
	return tables, p.listTables(ctx, tables)
}

// entryComparison says how a value differs from that of the bookmark's last commit.
type entryComparison int

const (
	entryNew entryComparison = iota
	entryUnchanged
	entryChanged
)

// updateDefinitionEntry stores the hash of a value in the definition, and compares it with the last commit. Unlike
// pinDefinitionEntry, it allows the value to change.
func (p *planner) updateDefinitionEntry(entry, value string) entryComparison {
	hash := fmt.Sprintf("%.8x", sha256.Sum256([]byte(value)))
	p.bookmark.Definition[entry] = hash
	switch p.bookmark.BaseCommit.GetDefinition()[entry] {
	case "":
		return entryNew
	case hash:
		return entryUnchanged
	}
	return entryChanged
}

// hashScript returns the SHA-256 of a script. It returns "" if the file is large or can't be read.
func (p *planner) hashScript(path string) string {
	const maxScriptBytes = 4 << 20
	if upload := p.findProgramUpload(path); upload != nil {
		return fmt.Sprintf("%x", upload.GetSha256())
	}
	if info, err := p.deps.DataRoots.Stat(path); err != nil || !info.Mode().IsRegular() || info.Size() > maxScriptBytes {
		return ""
	}
	text, err := p.deps.DataRoots.ReadFile(path)
	if err != nil {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

// hashImportedModules is like hashScript, for the user's own modules that a Python file imports. Without
// Deps.PythonImports, it covers all other uploaded modules.
func (p *planner) hashImportedModules(path string) string {
	if filepath.Ext(path) != ".py" {
		return ""
	}

	var files, versions []string
	if p.deps.PythonImports != nil {
		files = p.deps.PythonImports(path)
	} else {
		for _, u := range p.job.GetUploads() {
			if u.GetProgram() && u != p.findProgramUpload(path) {
				files = append(files, u.GetPath())
			}
		}
	}

	for _, file := range files {
		if filepath.Ext(file) == ".py" {
			versions = append(versions, p.hashScript(file))
		}
	}
	slices.Sort(versions)
	return strings.Join(versions, " ")
}

// findProgramUpload returns the uploaded file with the given path, among the files that the client has sent for the
// job's programs. It returns nil if there is none.
func (p *planner) findProgramUpload(path string) *pb.Upload {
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
		return isZoned && catalog.AnyQueryTokenMatches(p.spec, func(word string) bool { return sqlname.Equal(word, c.GetName()) })
	}
	makesZone := func(word string) bool {
		return slices.Contains([]string{"timestamptz", "to_timestamp", "make_timestamptz"}, sqlname.FoldCase(word))
	}
	if !slices.ContainsFunc(p.source.columns, hasZone) && !catalog.AnyQueryTokenMatches(p.spec, makesZone) {
		return nil
	}
	return p.pinDefinitionEntry("the time zone (--time-zone)", p.timeZone())
}

// pinDefinitionEntry sets one entry of the job's definition in the bookmark, and fails if the entry has changed in a
// way that isn't allowed. The arguments are the entry's name, and the equivalent spellings of its value. The entry
// counts as unchanged if the earlier runs had any of these spellings.
func (p *planner) pinDefinitionEntry(entry string, spellings ...string) error {
	draft := p.bookmark
	earlier := strings.Fields(draft.BaseCommit.GetDefinition()[entry])
	wasUsedEarlier := func(spelling string) bool { return slices.Contains(earlier, spelling) }
	changed := len(earlier) > 0 && !slices.ContainsFunc(spellings, wasUsedEarlier)
	p.hasQueryChanged = p.hasQueryChanged || changed
	if draft.IsReplanned() { // retrying an old job must not restore its old definition
		return nil
	}

	if changed && !p.isStreamUpdate() && !p.hasIfChangedPolicy(pb.IfChanged_IF_CHANGED_KEEP) {
		use := "to apply that to new input only"
		if p.hasSavedState() {
			use = "if the change comes after the aggregates or the DISTINCT, as in names or ORDER BY"
		} else if p.spec.GetFollow() != nil {
			use = "to continue with it, unless it changes running totals"
		}
		return processor.FatalWithNote(note.QueryChanged.New("what", entry, "use", use))
	}
	draft.Definition[entry] = strings.Join(spellings, " ")
	return nil
}

// stripTunableOptions removes from a stage the options that may change between runs. The remaining options are the
// stage's definition.
func stripTunableOptions(s *pb.Stage) {
	s.Cpus = 0
	s.MemoryBytes = 0
	s.Gpus = 0
	s.WorkerLabels = nil
	if path, name, ok := jobspec.ParsePythonReference(s.GetPython()); ok {
		s.Processor = &pb.Stage_Python{Python: filepath.Base(path) + ":" + name}
	}
	python := s.GetPythonOptions()
	s.PythonOptions = &pb.PythonOptions{Batches: python.GetBatches(), Args: python.GetArgs()}
	s.CommandOptions = cmp.Or(s.CommandOptions, &pb.CommandOptions{})
	s.CommandOptions.Env = nil
	s.CommandOptions.OkExit = nil
}

// baseNameIfFile returns the base name of a word in a command, if the word names a file. Other words with slashes,
// such as s/a/b/ or a URL, are returned unchanged.
func (p *planner) baseNameIfFile(word string) string {
	path := filepath.Clean(word)
	if p.findProgramUpload(path) != nil {
		return filepath.Base(word)
	}
	if info, err := p.deps.DataRoots.Stat(path); err == nil && info.Mode().IsRegular() {
		return filepath.Base(word)
	}
	return word
}

func hashProto(m proto.Message) string {
	encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // can't fail: jobspec.Check refuses invalid text
	return fmt.Sprintf("%.8x", sha256.Sum256(encoded))
}
