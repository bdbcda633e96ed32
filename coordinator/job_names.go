package coordinator

import (
	"encoding/base32"
	"regexp"
	"strconv"
	"strings"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// jobNames converts between job numbers and the job IDs that users see. An ID starts with a prefix derived from
// the log's name, so an ID from another log never matches a job of this log.
type jobNames struct{ prefix string }

func namesOf(log consensus.LogName) jobNames {
	return jobNames{strings.ToLower(base32.StdEncoding.EncodeToString(log[:])[:5]) + "-"}
}

func (n jobNames) name(id model.JobID) string {
	return n.prefix + strconv.FormatUint(uint64(id), 10)
}

// JobOfObject returns the ID of the job that owns an object in the store, or "" if no job owns it. The argument
// log is the name of the store's log.
func JobOfObject(log consensus.LogName, object string) string {
	number := output.JobOf(object)
	if number == 0 {
		return ""
	}
	return namesOf(log).name(model.JobID(number))
}

// jobIDPattern matches any well-formed job ID, whichever log it comes from.
var jobIDPattern = regexp.MustCompile(`^[a-z0-9]{5}-[1-9][0-9]{0,19}$`)

// number converts a job ID of this log to the job's number.
func (n jobNames) number(name string) (model.JobID, error) {
	digits, ours := strings.CutPrefix(name, n.prefix)
	id, err := strconv.ParseUint(digits, 10, 64)
	switch {
	case ours && err == nil && id > 0 && n.name(model.JobID(id)) == name:
		return model.JobID(id), nil
	case !ours && jobIDPattern.MatchString(name):
		return 0, rpc.Errorf(api.NotFound, "there is no job %s: it is not in the store that this coordinator uses; the IDs of its jobs look like %s", name, n.name(1))
	}
	return 0, rpc.Errorf(api.NotFound, "there is no job %s: the IDs of this coordinator's jobs look like %s", protocol.Clip(strconv.Quote(name), maxNameShown), n.name(1))
}

// maxNameShown is how many bytes of an invalid name an error quotes.
const maxNameShown = 80
