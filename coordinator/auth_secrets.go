package coordinator

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A program may print its environment, including secrets, and people save and share web pages. So before a text
// about a job goes to a web page, it is searched for the secrets in the job's spec.

// jobSpecRef is a reference through which a job's spec can be read outside the event loop.
type jobSpecRef struct {
	jobID             model.JobID
	inlineSpec        []byte
	largeFieldsObject *workpb.OverflowObject // the large fields; nil for a small spec
	// settings is replaced by any retry that changes the spec, so it identifies the spec's version.
	settings *facts.JobSettings
}

func newJobSpecRef(j *state.Job) jobSpecRef {
	return jobSpecRef{jobID: j.ID, inlineSpec: j.EncodedSpec, largeFieldsObject: j.LargeSpecFieldsObject(), settings: j.Settings}
}

// extractSecrets returns the secrets in the job's spec. It includes the secrets of earlier versions of the spec, which
// retries have replaced.
func (r jobSpecRef) extractSecrets(spec *pb.JobSpec) redact.Secrets {
	return redact.JobSecrets(spec).Union(r.settings.FormerSecrets)
}

// readSpec returns a job's spec. The caller must not modify it.
func (l *leader) readSpec(ctx context.Context, ref jobSpecRef) (*pb.JobSpec, error) {
	ctx, cancel := context.WithTimeout(ctx, metadataReadTimeout)
	defer cancel()
	inline := &workpb.JobContext{Spec: wire.DecodeSpec(ref.inlineSpec), Overflow: ref.largeFieldsObject}
	whole, err := l.c.overflowReader.RestoreJobContext(ctx, inline)
	return whole.GetSpec(), err
}

// cachedSecrets are the secrets of one version of a job.
type cachedSecrets struct {
	settingsWhenCached *facts.JobSettings
	secrets            redact.Secrets
}

// loadSecrets returns a job's secrets. It reads the spec only the first time.
func (l *leader) loadSecrets(ctx context.Context, ref jobSpecRef) (redact.Secrets, error) {
	if cached, ok := l.jobSecrets.Load(ref.jobID); ok && cached.(cachedSecrets).settingsWhenCached == ref.settings {
		return cached.(cachedSecrets).secrets, nil
	}

	spec, err := l.readSpec(ctx, ref)
	if err != nil {
		return nil, storeReadError(err)
	}
	secrets := ref.extractSecrets(spec)
	l.jobSecrets.Store(ref.jobID, cachedSecrets{settingsWhenCached: ref.settings, secrets: secrets})

	// If the job was forgotten meanwhile, remove the entry that was just cached.
	if _, kept := l.jobOwners.Load(ref.jobID); !kept {
		l.jobSecrets.Delete(ref.jobID)
	}
	return secrets, nil
}

// loadSecretsByID is like loadSecrets, but takes only the job's ID.
func (l *leader) loadSecretsByID(ctx context.Context, id model.JobID) (redact.Secrets, error) {
	ref, err := runOnEventLoopWithJob(ctx, l, id, func(j *state.Job) (jobSpecRef, error) { return newJobSpecRef(j), nil })
	if err != nil {
		return nil, err
	}
	return l.loadSecrets(ctx, ref)
}

// secretRejectingWriter is a resultWriter that keeps secrets out of stale reads, which web pages use. It fails the read
// at the first frame that contains a secret, because masking the secret would corrupt encoded records.
type secretRejectingWriter struct {
	resultWriter
	secrets redact.Secrets
}

func (w secretRejectingWriter) writeHeader(info *resultInfo) error {
	if info.hasParquetRowGroups && len(w.secrets) > 0 { // writeFrame can't see a secret in compressed data
		return errMayRevealSecret
	}
	return w.resultWriter.writeHeader(info)
}

var errMayRevealSecret = rpc.Errorf(api.Forbidden, "it may contain a value of --env, which pages don't show; millrace result prints it")

func (w secretRejectingWriter) writeFrame(frame []byte) error {
	if w.secrets.AppearIn(frame) {
		return rpc.Errorf(api.Forbidden, "it contains a value of --env, which pages don't show; millrace result prints it")
	}
	return w.resultWriter.writeFrame(frame)
}

// maskSecretsForWebReads wraps the function send so that it masks the job's secrets. It does so only for stale reads,
// which web pages use. Other reads get the exact bytes.
func (l *leader) maskSecretsForWebReads(ctx context.Context, id model.JobID, send func(proto.Message) error) func(proto.Message) error {
	if !allowsStaleReads(ctx) {
		return send
	}
	return func(m proto.Message) error {
		secrets, err := l.loadSecretsByID(ctx, id)
		if err != nil {
			return err
		}
		return send(redact.Message(secrets, m))
	}
}

// maxFormerSecretBytes limits the bytes of JobSettings.FormerSecrets. The most recent secrets are kept.
const maxFormerSecretBytes = 16 << 10

// collectReplacedSecrets returns a job's former secrets after a retry has changed its spec. The result combines the
// secrets of the old spec with the existing list, and omits the secrets that the new spec still contains.
func collectReplacedSecrets(former []string, before, after *pb.JobSpec) []string {
	// Build a set for fast lookups. Each line of a value counts as a secret, so there may be millions of them.
	current := map[string]bool{}
	for _, secret := range redact.JobSecrets(after) {
		current[secret] = true
	}

	var kept []string
	remainingBytes := maxFormerSecretBytes
	for _, secret := range slices.Concat([]string(redact.JobSecrets(before)), former) {
		if len(secret) <= remainingBytes && !current[secret] {
			// Clone the secret. It is a substring, and would keep the whole original string in memory.
			kept = append(kept, strings.Clone(secret))
			remainingBytes -= len(secret)
		}
	}
	return kept
}
