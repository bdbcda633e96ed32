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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// jobIDCodec converts between job numbers and the job IDs that users see. An ID starts with a prefix derived from
// the log's name, so an ID from another log never matches a job of this log.
type jobIDCodec struct{ prefix string }

// jobIDPrefixLength is the number of characters before the hyphen, as in "k3f7a-12". jobIDPattern must agree with it.
const jobIDPrefixLength = 5

func newJobIDCodec(log consensus.LogName) jobIDCodec {
	encoded := base32.StdEncoding.EncodeToString(log[:])
	return jobIDCodec{prefix: strings.ToLower(encoded[:jobIDPrefixLength]) + "-"}
}

func (c jobIDCodec) format(id model.JobID) string {
	return c.prefix + strconv.FormatUint(uint64(id), 10)
}

// JobIDForObject returns the ID of the job that owns an object in the store, or "" if no job owns it. The argument
// log is the name of the store's log.
func JobIDForObject(log consensus.LogName, object string) string {
	number := jobdata.JobIDFromName(object)
	if number == 0 {
		return ""
	}
	return newJobIDCodec(log).format(model.JobID(number))
}

// jobIDPattern matches any well-formed job ID, whichever log it comes from.
var jobIDPattern = regexp.MustCompile(`^[a-z0-9]{5}-[1-9][0-9]{0,19}$`)

// parse converts a job ID of this log to the job's number.
func (c jobIDCodec) parse(name string) (model.JobID, error) {
	digits, hasOurPrefix := strings.CutPrefix(name, c.prefix)
	if !hasOurPrefix && jobIDPattern.MatchString(name) {
		return 0, rpc.Errorf(api.NotFound, "there is no job %s: it is not in the store that this coordinator uses; the IDs of its jobs look like %s", name, c.format(1))
	}

	number, err := strconv.ParseUint(digits, 10, 64)
	id := model.JobID(number)
	// Formatting the number again rejects a missing prefix, and other spellings such as leading zeros.
	if err != nil || id == 0 || c.format(id) != name {
		quoted := protocol.Truncate(strconv.Quote(name), maxQuotedNameBytes)
		return 0, rpc.Errorf(api.NotFound, "there is no job %s: the IDs of this coordinator's jobs look like %s", quoted, c.format(1))
	}
	return id, nil
}

// maxQuotedNameBytes is how many bytes of an invalid name an error quotes.
const maxQuotedNameBytes = 80
