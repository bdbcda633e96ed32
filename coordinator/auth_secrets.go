package coordinator

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// A program may print its environment, including secrets, and people save and share web pages. So before a text
// about a job goes to a web page, it is searched for the secrets in the job's spec.

// specRef is a reference through which a job's spec can be read outside the owner goroutine.
type specRef struct {
	id     model.JobID
	inline []byte
	stored *workpb.Overflow // the large fields; nil for a small spec
	// settings is replaced by any retry that changes the spec, so it identifies the spec's version.
	settings *facts.Settings
}

func specRefOf(j *state.Job) specRef {
	return specRef{j.ID, j.EncodedSpec, j.SpecOverflow(), j.Settings}
}

// secrets returns the secrets in the job's spec. It includes the secrets of earlier versions of the spec, which
// retries have replaced.
func (r specRef) secrets(spec *pb.JobSpec) mask.Secrets {
	return mask.Of(spec).With(r.settings.FormerSecrets)
}

// readSpec returns a job's spec. The caller must not modify it.
func (l *leader) readSpec(ctx context.Context, ref specRef) (*pb.JobSpec, error) {
	ctx, cancel := context.WithTimeout(ctx, namesWithin)
	defer cancel()
	whole, err := l.c.overflows.Context(ctx, &workpb.JobContext{Spec: wire.DecodeSpec(ref.inline), Overflow: ref.stored})
	return whole.GetSpec(), err
}

// knownSecrets are the secrets of one version of a job.
type knownSecrets struct {
	settings *facts.Settings
	secrets  mask.Secrets
}

// secretsOf returns a job's secrets. It reads the spec only the first time.
func (l *leader) secretsOf(ctx context.Context, ref specRef) (mask.Secrets, error) {
	if known, ok := l.jobSecrets.Load(ref.id); ok && known.(knownSecrets).settings == ref.settings {
		return known.(knownSecrets).secrets, nil
	}
	spec, err := l.readSpec(ctx, ref)
	if err != nil {
		return nil, unread(err)
	}
	secrets := ref.secrets(spec)
	l.jobSecrets.Store(ref.id, knownSecrets{ref.settings, secrets})
	// If the job was forgotten meanwhile, remove the entry that was just cached.
	if _, kept := l.jobOwners.Load(ref.id); !kept {
		l.jobSecrets.Delete(ref.id)
	}
	return secrets, nil
}

// askSecrets is like secretsOf, but takes only the job's ID.
func (l *leader) askSecrets(ctx context.Context, id model.JobID) (mask.Secrets, error) {
	ref, err := askJob(ctx, l, id, func(j *state.Job) (specRef, error) { return specRefOf(j), nil })
	if err != nil {
		return nil, err
	}
	return l.secretsOf(ctx, ref)
}

// withheld is a resultWriter that keeps secrets out of stale reads, which web pages use. It fails the read at the
// first frame that contains a secret, because masking the secret would corrupt encoded records.
type withheld struct {
	resultWriter
	secrets mask.Secrets
}

func (w withheld) begin(info *resultInfo) error {
	if info.pieces && len(w.secrets) > 0 { // take can't see a secret in compressed data
		return errMayShowSecret
	}
	return w.resultWriter.begin(info)
}

var errMayShowSecret = rpc.Errorf(api.Forbidden, "it may contain a value of --env, which pages don't show; millrace result prints it")

func (w withheld) take(frame []byte) error {
	if w.secrets.In(frame) {
		return rpc.Errorf(api.Forbidden, "it contains a value of --env, which pages don't show; millrace result prints it")
	}
	return w.resultWriter.take(frame)
}

// forDisplay wraps the function send so that it masks the job's secrets. It does so only for stale reads, which
// web pages use. Other reads get the exact bytes.
func forDisplay[M proto.Message](ctx context.Context, l *leader, id model.JobID, send func(M) error) func(M) error {
	if !allowsStale(ctx) {
		return send
	}
	return func(m M) error {
		secrets, err := l.askSecrets(ctx, id)
		if err != nil {
			return err
		}
		return send(mask.Message(secrets, m))
	}
}

// maxFormerSecrets limits the bytes of Settings.former_secrets. The most recent secrets are kept.
const maxFormerSecrets = 16 << 10

// formerSecrets returns a job's former secrets after a retry has changed its spec. The result combines the secrets
// of the old spec with the existing list, and omits the secrets that the new spec still contains.
func formerSecrets(former []string, before, after *pb.JobSpec) []string {
	current := map[string]bool{}
	left := maxFormerSecrets
	// Build a set for fast lookups. Each line of a value counts as a secret, so there may be millions of them.
	for _, secret := range mask.Of(after) {
		current[secret] = true
	}
	var kept []string
	for _, secret := range slices.Concat([]string(mask.Of(before)), former) {
		if len(secret) <= left && !current[secret] {
			// Clone the secret. It is a substring, and would keep the whole original string in memory.
			kept = append(kept, strings.Clone(secret))
			left -= len(secret)
		}
	}
	return kept
}

// forgetVariables removes the environment variables from the state and the stored objects of a job that can't run
// again. The log still contains the variables, so the caller must then replace the log with a snapshot.
func forgetVariables(ctx context.Context, in store.Store, j *state.Job) error {
	whole, err := overflow.NewReader(in).Context(ctx, definitionOf(j))
	if err != nil {
		return err
	}
	secrets := mask.Of(whole.Spec).With(j.Settings.FormerSecrets)
	found := len(j.Settings.FormerSecrets)
	for _, stage := range jobspec.Stages(whole.Spec) {
		found += len(jobspec.Variables(stage))
		clear(jobspec.Variables(stage))
	}
	if found == 0 {
		return nil
	}
	r, large := wire.BuildJobRevision(j.Settings, whole.Spec, nil)
	r.Settings.FormerSecrets = nil
	r.Settings.VariablesForgotten = len(secrets) > 0
	j.Settings = r.Settings
	j.EncodedSpec = r.Spec
	j.Failure = mask.Message(secrets, j.Failure)
	for _, reports := range [][]*pb.Failure{j.SkippedRecordReports, j.FailedRecordReports} {
		for i, f := range reports {
			reports[i] = mask.Message(secrets, f)
		}
	}
	prefix := output.JobPrefix(uint64(j.ID))
	err = cmp.Or(maskLogs(ctx, in, j.ID, secrets), store.DeleteAll(ctx, in, output.OverflowName(prefix, nil)))
	if err == nil && large != nil {
		_, err = overflow.Write(ctx, in, prefix, large)
	}
	return err
}

// maskLogs masks secrets in a job's stored log pages. It rewrites each page that contains a secret.
func maskLogs(ctx context.Context, in store.Store, id model.JobID, secrets mask.Secrets) error {
	for object, err := range in.List(ctx, output.LogPrefix(uint64(id)), "") {
		if err != nil {
			return err
		}
		encoded, err := output.ReadSingle(ctx, in, object.Name, maxLogPage)
		if page := (&pb.LogPage{}); err == nil && secrets.In(encoded) && proto.Unmarshal(encoded, page) == nil {
			masked := output.Single(model.MustMarshal(mask.Message(secrets, page)))
			err = cmp.Or(in.Delete(ctx, object.Name), in.Create(ctx, object.Name, bytes.NewReader(masked)))
		}
		if err != nil {
			return err
		}
	}
	return nil
}
