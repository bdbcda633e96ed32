package webhook

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestNetworkRules_RestrictWebhookAddress(t *testing.T) {
	rules, err := netpolicy.ParseRules([]string{"hooks:443"})
	must.OK(t, err)
	for url, allowed := range map[string]bool{
		"https://hooks/secret": true, "https://hooks:443": true, "http://hooks/secret": false, "https://hooks:443@evil/secret": false, "https://%/secret": false,
	} {
		_, err := (&Webhook{Spec: &pb.Webhook{Url: url}, Network: rules}).Fence(t.Context())
		if (err == nil) != allowed || err != nil && strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", url, err)
		}
	}
}
