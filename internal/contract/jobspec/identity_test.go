package jobspec

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"google.golang.org/protobuf/encoding/prototext"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// identityWith returns the identity of a fixed example job, after applying the given old/new string replacements
// to the job's text.
func identityWith(t *testing.T, pairs ...string) *workpb.JobIdentity {
	const base = `spec {time_zone:"UTC" source{folder:"/w" files:"in/*"} stages{command:"cat"} stages{sql:"FROM input"}
		sink{files{folder:"/w/out" if_exists:IF_EXISTS_APPEND}}}`
	r := &pb.SubmitJobRequest{}
	if err := prototext.Unmarshal([]byte(strings.NewReplacer(pairs...).Replace(base)), r); err != nil {
		t.Fatal(err)
	}
	return ComputeIdentity(r, &workpb.ClientOptions{RealPaths: ResolveSymlinkedPaths(r.Spec)})
}

func TestIdentity_ListsDifferingOptions(t *testing.T) {
	root := t.TempDir() + "/root"
	if err := os.Symlink("/", root); err != nil {
		t.Fatal(err)
	}
	for _, c := range [][]string{ // each row: the expected differences, then the replacements for identityWith
		{"", `"/w"`, `"/w/sub"`, "in/*", "../in/./*", "/w/out", "/w//out/"},
		{"", `"/w`, `"` + root + "/w"},
		{"", `"UTC"`, `"UTC" name:"x" retries:0 limits{rate{calls:1}}`, `"cat"`, `"cat" cpus:2 command_options{env{key:"A" value:"1"}}`},
		{"", "spec", "uploads{program:true size_bytes:1} spec"},
		{"uploads", "spec", "uploads{size_bytes:1} spec"},
		{"time_zone", "UTC", "CET"},
		{"source.files", `"/w"`, `"/v"`},
		{"source.csv.header", "source{", "source{csv{header:false}"},
		{"sink.files.if_exists stages[0].command", "APPEND", "OVERWRITE", "cat", "tac"},
		{"source.folder stages[1].sql", "FROM input", "FROM input, 'b.csv'"},
	} {
		if got := strings.Join(DifferingOptions(identityWith(t), identityWith(t, c[1:]...)), " "); got != c[0] {
			t.Errorf("%q: got %q, want %q", c[1:], got, c[0])
		}
	}
}

// Stored identities use the paths delay for start_after, and batch.interval for batch.delay.
func TestIdentity_MatchesStreamStoredWithInterval(t *testing.T) {
	stored := &workpb.JobIdentity{OptionHashes: map[string]uint64{
		"delay":          hashValues("delay", "\x32\x02\x08\x05"),
		"batch.interval": hashValues("batch.interval", "\x1a\x02\x08\x05"),
	}}
	stream := func(d time.Duration) *workpb.JobIdentity {
		spec := &pb.JobSpec{Follow: &pb.Follow{}, StartAfter: durationpb.New(d), Batch: &pb.Batching{Delay: durationpb.New(d)}}
		return ComputeIdentity(&pb.SubmitJobRequest{Spec: spec}, nil)
	}

	if got := DifferingOptions(stored, stream(5*time.Second)); len(got) > 0 {
		t.Errorf("the same stream differs in %q", got)
	}
	want := []string{"batch.delay", "start_after"}
	if got := DifferingOptions(stored, stream(time.Second)); !slices.Equal(got, want) {
		t.Errorf("another stream differs in %q, want %q", got, want)
	}
}

// The stored hashes are those of versions in which the field was called labels.
func TestIdentity_MatchesStreamStoredWithLabels(t *testing.T) {
	stored := &workpb.JobIdentity{OptionHashes: map[string]uint64{
		"labels":           0xf73f5856e8561478,
		"stages[0].labels": 0x912d34bee99cddfc,
		"stages[1].repeat": 0xc76141078c250d4b, // stages[1].repeat.stages[0].labels
		"stages":           0xbfab409f1c42bda5, // stages[5].labels
	}}
	stream := func(zone string) *workpb.JobIdentity {
		stage := &pb.Stage{WorkerLabels: map[string]string{"zone": zone}}
		repeat := &pb.Stage{Processor: &pb.Stage_Repeat{Repeat: &pb.Repeat{Stages: []*pb.Stage{stage}}}}
		spec := &pb.JobSpec{Follow: &pb.Follow{}, WorkerLabels: stage.WorkerLabels, Stages: []*pb.Stage{stage, repeat, {}, {}, {}, stage}}
		return ComputeIdentity(&pb.SubmitJobRequest{Spec: spec}, nil)
	}

	if got := DifferingOptions(stored, stream("a")); len(got) > 0 {
		t.Errorf("the same stream differs in %q", got)
	}
	want := []string{"worker_labels", "stages", "stages[0].worker_labels", "stages[1].repeat"}
	if got := DifferingOptions(stored, stream("b")); !slices.Equal(got, want) {
		t.Errorf("another stream differs in %q, want %q", got, want)
	}
}

func TestIdentity_IgnoresLocalTimeZone(t *testing.T) {
	first := ComputeIdentity(&pb.SubmitJobRequest{Spec: &pb.JobSpec{TimeZone: "UTC"}}, nil)
	again := ComputeIdentity(&pb.SubmitJobRequest{Spec: &pb.JobSpec{TimeZone: "CET"}}, &workpb.ClientOptions{UsesLocalTimeZone: true})
	if got := DifferingOptions(first, again); len(got) > 0 {
		t.Errorf("the jobs differ in %q", got)
	}
}

func TestIdentity_IgnoresParquetRowGroupDelivery(t *testing.T) {
	const folder = `files{folder:"/w/out" if_exists:IF_EXISTS_APPEND}`
	rows := identityWith(t, folder, "format:FORMAT_ARROW")
	pieces := identityWith(t, folder, `format:FORMAT_ARROW extension:".parquet"`)
	if got := DifferingOptions(rows, pieces); len(got) > 0 {
		t.Errorf("the jobs differ in %q", got)
	}
}

func TestOwnerOnlyChanges_ListsEachStage(t *testing.T) {
	job := func(token string) *pb.JobSpec {
		return &pb.JobSpec{Stages: slices.Repeat([]*pb.Stage{{CommandOptions: &pb.CommandOptions{Env: map[string]string{"A": token}}}}, 8)}
	}
	if got := OwnerOnlyChanges(job("a"), job("b")); len(got) != 8 {
		t.Errorf("got %q", got)
	}
}

func TestSupersedes(t *testing.T) {
	appends, overwrites := identityWith(t), identityWith(t, "APPEND", "OVERWRITE", "cat", "tac")
	for name, c := range map[string]struct {
		other, job              *workpb.JobIdentity
		later, committed, stale bool
	}{
		"the same job":               {identityWith(t, "UTC", "CET", "APPEND", "UNSPECIFIED"), appends, false, false, true},
		"other input":                {identityWith(t, "in/*", "new/*"), appends, true, false, false},
		"another output":             {identityWith(t, "/out", "/new"), appends, true, false, false},
		"replaced":                   {overwrites, appends, true, true, true},
		"replaced by an earlier job": {overwrites, appends, false, false, false},
		"would delete newer rows":    {appends, overwrites, true, false, true},
		"only completes its rows":    {appends, overwrites, true, true, false},
	} {
		if Supersedes(c.other, c.job, c.later, c.committed) != c.stale {
			t.Errorf("%s: want stale = %v", name, c.stale)
		}
	}
}

// The first release stored --keep-late=false as an absent field, so repeating such a command must find the same job.
func TestIdentity_IgnoresDropLate(t *testing.T) {
	stream := func(follow *pb.Follow) *workpb.JobIdentity {
		return ComputeIdentity(&pb.SubmitJobRequest{Spec: &pb.JobSpec{Follow: follow}}, nil)
	}
	if got := DifferingOptions(stream(&pb.Follow{}), stream(&pb.Follow{DropLate: true})); len(got) > 0 {
		t.Errorf("the same stream differs in %q", got)
	}
}
