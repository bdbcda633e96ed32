package jobspec

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job's identity is a small set of hashes that lets Millrace compare two jobs without keeping their specs. It answers
// three questions:
//
//  - Is a submission with a known --key the same job, and if not, which options differ (DifferingOptions)?
//  - Do two jobs share a bookmark (SameBookmark)?
//  - Has another job's commit made a retry stale (Supersedes)?
//
// Each option is hashed separately, under its path in a job file, so that an error can name the options that differ.
// Paths are made canonical first, so that the spelling of a file name doesn't matter.

// ComputeIdentity returns the hashes by which a submitted job is compared with other jobs. The job's source.folder and
// output must be absolute paths. The identity omits the options that a retry may change. A stream can't be
// retried, so its identity includes all options. The argument client is the request's decoded client_options, or nil.
func ComputeIdentity(r *pb.SubmitJobRequest, client *workpb.ClientOptions) *workpb.JobIdentity {
	realPath := func(path string) string { return cmp.Or(client.GetRealPaths()[path], path) }
	spec := withCanonicalPaths(r.GetSpec(), realPath)
	isStream := r.GetSpec().GetFollow() != nil
	id := &workpb.JobIdentity{
		OptionHashes:      map[string]uint64{},
		OutputHash:        hashDestination(spec.GetSink()),
		OverwritesOutput:  SinkIfExists(spec.GetSink()) == pb.IfExists_IF_EXISTS_OVERWRITE,
		ReadsOutput:       readsOutput(spec),
		UsesLocalTimeZone: client.GetUsesLocalTimeZone() && !isStream,
	}

	isPartOfIdentity := func(field protoreflect.FieldDescriptor) bool { return isStream || !canChangeOnRetry(field) }
	for path, sum := range hashOptions(spec, isPartOfIdentity) {
		id.OptionHashes[identityKeyForPath(path)] += sum
	}
	for _, u := range r.GetUploads() {
		version := cmp.Or(string(u.GetSha256()), fmt.Sprint(u.GetModifiedUnixNanos()))
		name := filepath.Base(u.GetPath())
		if IsMemoryUpload(u) { // the spec names a file's folder, but not the folder in this name
			name = u.GetName()
		}
		if isStream || !u.GetProgram() { // a retry may replace program files, but not data
			id.OptionHashes["uploads"] = hashValues(id.OptionHashes["uploads"], name, u.GetTableName(), u.GetSizeBytes(), version)
		}
	}

	if r.GetPlanOnly() {
		id.OptionHashes["plan_only"] = 1
		id.OutputHash = 0
	} else if HasBookmark(spec) {
		id.BookmarkHash = id.OutputHash
		id.Incremental = spec.GetIncremental()
		id.ResetsBookmark = ResetsBookmark(spec)
		if name := spec.GetBookmark(); name != "" {
			id.BookmarkHash = hashValues(name)
		}
	}

	// Remove the options that don't make it a different job.
	delete(id.OptionHashes, "if_changed")
	// Streams of the first release drop late records without this option, and --keep-late=false must still find them.
	delete(id.OptionHashes, "follow.drop_late")
	// Parquet row groups change only how the result travels, and the command line reads it either way.
	if WantsParquetRowGroups(spec.GetSink()) {
		delete(id.OptionHashes, "sink.extension")
	}
	// An incremental job skips existing outputs anyway.
	if spec.GetIncremental() && SkipsExistingOutputs(spec) {
		delete(id.OptionHashes, "sink.files.if_exists")
	}
	return id
}

// readsOutput reports whether a job with canonical paths names its output folder as an input or as a table.
func readsOutput(spec *pb.JobSpec) bool {
	inputs := slices.AppendSeq(slices.Clone(spec.GetSource().GetFiles()), maps.Values(spec.GetTables()))
	return spec.GetSink().GetFiles() != nil && slices.Contains(inputs, spec.GetSink().GetFiles().GetFolder())
}

// SetIdentityOutputFile adds the client's output file to a job's identity. The path must be absolute.
func SetIdentityOutputFile(id *workpb.JobIdentity, path string) {
	id.OutputHash = hashValues(resolveSymlinks(filepath.Clean(path)))
	id.OverwritesOutput = true
	id.OptionHashes["output"] = id.OutputHash
}

// DifferingOptions returns the options in which a job differs from an earlier job. If there are none, the two are the
// same job.
func DifferingOptions(earlier, job *workpb.JobIdentity) []string {
	paths := pathsWithDifferentHashes(earlier.GetOptionHashes(), job.GetOptionHashes())
	for i, path := range paths {
		paths[i] = replaceLastField(path, formerWorkerLabelsField, workerLabelsField)
		for current, former := range formerOptionPaths {
			if path == former {
				paths[i] = current
			}
		}
	}
	return slices.DeleteFunc(paths, func(path string) bool { return path == "time_zone" && job.GetUsesLocalTimeZone() })
}

// Supersedes reports whether a retry of `job` is stale because of `other`, a job that has committed a result since
// `job` was submitted or last committed.
//
// otherIsLater is true if `other` was submitted after `job`. jobHasCommitted is true if `job`
// already has a result in its output.
func Supersedes(other, job *workpb.JobIdentity, otherIsLater, jobHasCommitted bool) bool {
	// A later run reads the input of a job that never committed, so that job is superseded. But it doesn't read
	// the records that a committed job has dead-lettered, so retrying that job is still useful.
	if SameBookmark(other, job) {
		return otherIsLater && (other.GetResetsBookmark() || !jobHasCommitted)
	}

	if job.GetOutputHash() == 0 || job.GetOutputHash() != other.GetOutputHash() {
		return false
	}

	// The jobs share an output. The retry is stale if a later job has overwritten this job's rows, or if the retry
	// would overwrite that job's rows.
	wouldDeleteOther := job.GetOverwritesOutput() && !jobHasCommitted
	// Rewriting a table from itself keeps the job's rows, so a retry can still add the job's dead letters.
	keepsRows := other.GetReadsOutput() && jobHasCommitted
	otherHasOverwritten := other.GetOverwritesOutput() && !keepsRows
	if otherIsLater && (otherHasOverwritten || wouldDeleteOther) {
		return true
	}

	// If both jobs compute the same rows, a retry would duplicate them.
	return matchesResultOptions(job, other) && matchesResultOptions(other, job)
}

// matchesResultOptions reports whether two jobs agree on the options that affect the result's rows. It checks only the
// options that are set in the second job.
func matchesResultOptions(job, other *workpb.JobIdentity) bool {
	for path, sum := range other.GetOptionHashes() {
		decidesRows := path != "time_zone" && !strings.HasPrefix(path, "sink.") && !strings.HasPrefix(path, "batch.")
		if decidesRows && job.GetOptionHashes()[path] != sum {
			return false
		}
	}
	return true
}

// canChangeOnRetry reports whether an option can change without making the job a different job.
func canChangeOnRetry(field protoreflect.FieldDescriptor) bool {
	class := FieldOptionClass(field)
	isLimitOrLabel := class == pb.OptionClass_OPTION_CLASS_LIMIT || class == pb.OptionClass_OPTION_CLASS_LABEL
	return isLimitOrLabel || field.Name() == "env" || field.Name() == "module"
}

// isOptionGroup reports whether a field is a message that groups several options. Some messages, such as a rate, count
// as a single value instead.
func isOptionGroup(field protoreflect.FieldDescriptor) bool {
	if field.IsMap() {
		field = field.MapValue()
	}
	values := []protoreflect.Name{"Duration", "Rate", "BadRecordLimit", "Since", "ValueList"}
	return field.Message() != nil && !slices.Contains(values, field.Message().Name())
}

// forEachOption calls visit for each option that is set in m, at any depth. It passes the option's path, the
// enclosing message and the field.
func forEachOption(path string, m protoreflect.Message, visit func(string, protoreflect.Message, protoreflect.FieldDescriptor)) {
	for field, v := range m.Range {
		switch at := joinFieldPath(path, string(field.Name())); {
		case !isOptionGroup(field):
			visit(at, m, field)
		case field.IsList():
			for i := range v.List().Len() {
				forEachOption(fmt.Sprintf("%s[%d]", at, i), v.List().Get(i).Message(), visit)
			}
		case field.IsMap():
			for key, entry := range v.Map().Range {
				forEachOption(joinFieldPath(at, key.String()), entry.Message(), visit)
			}
		default:
			forEachOption(at, v.Message(), visit)
		}
	}
}

// hashOptions maps the path of each option that is set to a hash of its value. It includes only the fields for
// which `wanted` returns true.
func hashOptions(spec *pb.JobSpec, wanted func(protoreflect.FieldDescriptor) bool) map[string]uint64 {
	sums := map[string]uint64{}
	forEachOption("", spec.ProtoReflect(), func(path string, m protoreflect.Message, field protoreflect.FieldDescriptor) {
		if !wanted(field) {
			return
		}

		// Protobuf can encode only messages, so put the value into a message by itself.
		alone := m.New()
		alone.Set(field, m.Get(field))
		// Marshal fails only on invalid UTF-8, which Check has already rejected.
		encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(alone.Interface())
		sums[path] += hashValues(storedOptionPath(path), string(encoded))
	})
	return sums
}

// identityKeyForPath returns the key under which a JobIdentity stores an option's hash. To bound the identity's size,
// all table options share one key, and all stages after the first five share another. Hashes with the same key are
// added up. A sum is easy to forge, so an identity must not be used for access control.
func identityKeyForPath(path string) string {
	const namedStages = "01234"
	if strings.HasPrefix(path, "table_options.") {
		return "table_options"
	}

	// Only stages[0] to stages[4] keep their paths: the index must be a single digit from namedStages.
	if rest, ok := strings.CutPrefix(path, "stages["); ok && (rest[1] != ']' || !strings.Contains(namedStages, rest[:1])) {
		return "stages"
	}
	path, _, _ = strings.Cut(path, ".stages[") // the stages nested in a repeat share its key
	return storedOptionPath(path)
}

// Stored identities use the name "labels" for the field worker_labels of a job and of a stage.
const (
	workerLabelsField       = "worker_labels"
	formerWorkerLabelsField = "labels"
)

// formerOptionPaths maps the paths of other renamed options to the paths that they once had.
var formerOptionPaths = map[string]string{"start_after": "delay", BatchDelayPath: "batch.interval"}

// storedOptionPath returns the path by which identities know an option. Identities are stored, so an option that has been
// renamed keeps its former path in them. Otherwise, a running stream would no longer match its own submission.
func storedOptionPath(path string) string {
	return cmp.Or(formerOptionPaths[path], replaceLastField(path, workerLabelsField, formerWorkerLabelsField))
}

// replaceLastField replaces the last element of a path if that element is from.
func replaceLastField(path, from, to string) string {
	start := strings.LastIndexByte(path, '.') + 1
	if path[start:] != from {
		return path
	}
	return path[:start] + to
}

// pathsWithDifferentHashes returns the paths whose hashes differ, sorted.
func pathsWithDifferentHashes(a, b map[string]uint64) []string {
	paths := slices.AppendSeq(slices.Collect(maps.Keys(a)), maps.Keys(b))
	slices.Sort(paths)
	return slices.DeleteFunc(slices.Compact(paths), func(path string) bool { return a[path] == b[path] })
}

func hashValues(parts ...any) uint64 {
	sum := sha256.Sum256(fmt.Appendln(nil, parts...))
	return binary.BigEndian.Uint64(sum[:])
}

// hashDestination returns a hash of a sink's destination, or 0 if the result goes to the client. The
// sink's paths must already be resolved.
func hashDestination(to *pb.Sink) uint64 {
	if ResultGoesToClient(to) {
		return 0
	}
	return hashValues(connectorspec.TraitsForSink(to).DestinationID)
}

// relativePathInSQLPattern matches a query that may name a file by a relative path. A parameter may hold such a path.
var relativePathInSQLPattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`(?i)\b(from|join|read_\w+|\w+_scan)[\s(\[]*(['"][^/:'"][^:'"]*['"]|\$\w)|,\s*'[^/:'][^:']*\.[a-z]\w+'`)
})

// withCanonicalPaths returns a copy of a spec with canonical paths, which don't depend on how the user wrote them or on
// the working directory. It passes each absolute, cleaned path through realPath.
func withCanonicalPaths(spec *pb.JobSpec, realPath func(string) string) *pb.JobSpec {
	spec, folder := proto.CloneOf(spec), spec.GetSource().GetFolder()
	resolve := func(path string) string {
		if !location.IsAbs(path) {
			path = location.Join(folder, path)
		}
		return realPath(location.Clean(path))
	}

	if files := spec.GetSink().GetFiles(); files != nil {
		files.Folder = realPath(location.Clean(files.Folder))
	}
	if kind := connectorspec.KindForSink(spec.GetSink()); kind != nil && kind.NormalizeSink != nil {
		kind.NormalizeSink(spec.Sink)
	}

	for _, stage := range FlattenedStages(spec) {
		if path, name, ok := ParsePythonReference(stage.GetPython()); ok && !strings.HasPrefix(path, "<") {
			stage.Processor = &pb.Stage_Python{Python: resolve(path) + ":" + name}
		}
	}
	for name, path := range spec.GetTables() {
		spec.Tables[name] = resolve(path)
	}

	// Paths inside queries can't be rewritten, so the working directory stays in the spec if a query may depend on it.
	namesFile := func(query *string) bool {
		return strings.ContainsAny(*query, `'"$`) && relativePathInSQLPattern().MatchString(*query)
	}
	if folder != "" {
		spec.Source.Folder = ""
		if slices.ContainsFunc(SQLQueryFields(spec), namesFile) {
			spec.Source.Folder = resolve(".")
		}
	}

	for i, path := range spec.GetSource().GetFiles() {
		spec.Source.Files[i] = resolve(path)
	}
	return spec
}

// MaxResolvedPaths is how many of a job's paths ResolveSymlinkedPaths resolves. Further paths are compared without
// resolving symbolic links.
const MaxResolvedPaths = 1_000

// ResolveSymlinkedPaths maps each of a job's paths that leads through a symbolic link on this machine to its real path.
// The result is the value for ClientOptions.real_paths.
func ResolveSymlinkedPaths(spec *pb.JobSpec) map[string]string {
	found := map[string]string{}
	left := MaxResolvedPaths
	withCanonicalPaths(spec, func(path string) string {
		left--
		if left >= 0 && filepath.IsAbs(path) {
			if target := resolveSymlinks(path); target != path {
				found[strings.ToValidUTF8(path, "?")] = strings.ToValidUTF8(target, "?")
			}
		}
		return path
	})
	return found
}

// resolveSymlinks resolves the symbolic links in the part of a path that exists.
func resolveSymlinks(path string) string {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		return target
	}
	if parent := filepath.Dir(path); parent != path {
		return filepath.Join(resolveSymlinks(parent), filepath.Base(path))
	}
	return path
}
