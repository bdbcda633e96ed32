package ledger

import (
	"fmt"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

func TestShufflePartners_SpreadCopiesOverOtherHosts(t *testing.T) {
	// Each letter is the host of one worker.
	for hosts, maxLoad := range map[string]int{"ab": 1, "abcdefgh": 1, "abab": 1, "abbc": 1, "aabbbcd": 1, "aaab": 3, "abbbbc": 2} {
		var members []*workers.Worker
		for i, host := range hosts {
			hello := workers.Hello{ID: model.WorkerID(fmt.Sprint(i)), Session: 1, Host: string(host), ExchangeAddress: "x"}
			members = append(members, &workers.Worker{Hello: hello, IsAttached: true})
		}
		partners := assignPartners(members)
		load := map[*workers.Worker]int{}
		for _, worker := range members {
			partner := partners[worker.ID]
			load[partner]++
			if partner == nil || partner.Host == worker.Host || load[partner] > maxLoad {
				t.Errorf("%s: worker %s has the partner %+v, as one of %d", hosts, worker.ID, partner, load[partner])
			}
		}
	}
}
