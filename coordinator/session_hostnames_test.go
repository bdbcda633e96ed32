package coordinator

import (
	"log/slog"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc/peer"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestLogging_WarnsOfMachinesSharingHostName(t *testing.T) {
	var lines strings.Builder
	l := &leader{logger: slog.New(slog.NewTextHandler(&lines, nil))}
	attach := func(host, from, to string, warns bool) *session {
		t.Helper()
		lines.Reset()
		p := &peer.Peer{Addr: &net.TCPAddr{IP: net.ParseIP(from)}, LocalAddr: &net.TCPAddr{IP: net.ParseIP(to)}}
		s := &session{attachInfo: newAttachInfo(peer.NewContext(t.Context(), p), &workpb.Attach{Host: host})}
		l.recordHostName(s)
		if strings.Contains(lines.String(), "--host") != warns {
			t.Errorf("%s from %s: the log has %q, want a warning: %t", host, from, &lines, warns)
		}
		return s
	}
	attach("head", "127.0.0.1", "127.0.0.2", false)
	attach("head", "10.0.0.1", "10.0.0.1", false)
	attach("head", "10.0.0.2", "10.0.0.1", true)

	l.machinesByHostName.removeSession(attach("ubuntu", "10.0.0.3", "10.0.0.1", false))
	attach("ubuntu", "10.0.0.4", "10.0.0.1", false) // the machine has a new address
	l.machinesByHostName.removeSession(attach("ubuntu", "10.0.0.4", "10.0.0.1", false))
	attach("ubuntu", "10.0.0.5", "10.0.0.1", true)
}
