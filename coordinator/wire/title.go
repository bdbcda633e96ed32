package wire

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
)

const (
	// maxTitleBytes limits Job.title, in bytes.
	maxTitleBytes = 100
	// maxTitleParamBytes limits a parameter's value in a title, in bytes.
	maxTitleParamBytes = 30
	// maxTitleSourceBytes is how many bytes of a stage's text are read to make a title. It exceeds maxTitleBytes
	// because much of the text may be indentation.
	maxTitleSourceBytes = 1_000
)

// JobTitle returns a job's name, or else a summary of its stages. Only a job without a name has a DefaultTitle.
func JobTitle(j *state.Job) string {
	if j.Settings.DefaultTitle != "" {
		return j.Settings.DefaultTitle
	}
	name, _ := rawproto.FindField(j.EncodedSpec, specNameFieldNumber)
	return protocol.Truncate(string(name), maxTitleBytes)
}

// SummarizeSpec returns a one-line summary of a job: its parameters and the text of its stages, shortened and with
// secrets masked. It returns "" for a job with a name, which needs no summary.
func SummarizeSpec(spec *pb.JobSpec) string {
	if spec.GetName() != "" {
		return ""
	}
	secrets := redact.JobSecrets(spec)

	var stages []string
	for _, s := range jobspec.FlattenedStages(spec) {
		_, pythonFunction := path.Split(s.GetPython())
		code := cmp.Or(s.GetSql(), s.GetCommand(), s.GetFunction(), pythonFunction)
		if text, _ := secrets.RedactAndTruncate(code, maxTitleSourceBytes); text != "" {
			stages = append(stages, strings.Join(strings.Fields(text), " "))
		}
	}

	var words []string
	params := redact.Message(secrets, &pb.JobSpec{Params: spec.GetParams()}).GetParams()
	for _, name := range slices.Sorted(maps.Keys(params)) {
		words = append(words, strings.Fields(name+"="+protocol.Truncate(params[name], maxTitleParamBytes))...)
	}
	words = append(words, cmp.Or(strings.Join(stages, " | "), "copy"))

	line, _ := secrets.RedactAndTruncate(strings.Join(words, " "), maxTitleBytes)
	return line
}
