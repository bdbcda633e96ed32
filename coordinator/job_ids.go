package coordinator

import (
	"encoding/base32"
	"encoding/binary"
	"regexp"
	"slices"
	"sort"
	"strconv"
	"strings"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// jobIDCodec converts between job numbers and the job IDs that users see, such as "k3f7a-12".
//
// The number alone can't identify a job: if the store loses the newest log entries, the next leader gives their numbers
// out again. So the prefix combines the log's name with a salt, which each leader chooses at random and logs when its
// term begins. A job keeps the salt of the term in which it was submitted. The ID of a lost job, or of another log's
// job, therefore matches no job here.
type jobIDCodec struct {
	logName     consensus.LogName
	ranges      []state.JobIDRange
	fixedPrefix string // see Config.JobIDPrefix
}

// jobIDPrefixLength is the number of characters before the hyphen. jobIDPattern must agree with it.
const jobIDPrefixLength = 5

// newJobIDCodec returns the codec for the jobs of a state, and for those that its current term will add.
func newJobIDCodec(log consensus.LogName, s *state.State) jobIDCodec {
	return jobIDCodec{logName: log, ranges: slices.Clone(s.JobIDRanges)}
}

func (c jobIDCodec) format(id model.JobID) string {
	number := strconv.FormatUint(uint64(id), 10)
	if c.fixedPrefix != "" {
		return c.fixedPrefix + number
	}

	var salt uint32
	if next := sort.Search(len(c.ranges), func(i int) bool { return c.ranges[i].FirstJob > id }); next > 0 {
		salt = c.ranges[next-1].Salt
	}
	salted := binary.BigEndian.AppendUint32(nil, binary.BigEndian.Uint32(c.logName[:])^salt)
	return strings.ToLower(base32.StdEncoding.EncodeToString(salted)[:jobIDPrefixLength]) + "-" + number
}

// jobIDForObject returns the ID of the job that owns an object in the store, or "" if no job owns it.
func (c jobIDCodec) jobIDForObject(object string) string {
	number := jobdata.JobIDFromName(object)
	if number == 0 {
		return ""
	}
	return c.format(model.JobID(number))
}

// jobIDPattern matches any well-formed job ID, whichever log it comes from.
var jobIDPattern = regexp.MustCompile(`^[a-z0-9]{5}-[1-9][0-9]{0,19}$`)

// parse converts a job ID of this log to the job's number.
func (c jobIDCodec) parse(name string) (model.JobID, error) {
	number, err := strconv.ParseUint(name[strings.LastIndexByte(name, '-')+1:], 10, 64)
	id := model.JobID(number)
	// Formatting the number again rejects a wrong prefix, and other spellings such as leading zeros.
	if err == nil && id != 0 && c.format(id) == name {
		return id, nil
	}

	if err == nil && jobIDPattern.MatchString(name) {
		return 0, rpc.Errorf(api.NotFound, "there is no job %s: it is not in the store that this coordinator uses; "+
			"it belongs to another cluster, or the store has lost it or was restored from a backup", name)
	}
	quoted := protocol.Truncate(strconv.Quote(name), maxQuotedNameBytes)
	return 0, rpc.Errorf(api.NotFound, "there is no job %s: the IDs of this coordinator's jobs look like %s", quoted, c.format(1))
}

// maxQuotedNameBytes is how many bytes of an invalid name an error quotes.
const maxQuotedNameBytes = 80
