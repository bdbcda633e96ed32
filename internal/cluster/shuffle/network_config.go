package shuffle

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"strconv"

	"google.golang.org/grpc/credentials"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// NetworkConfig says how workers reach each other. With its zero value, a worker reads only from the store.
type NetworkConfig struct {
	// ListenAddress is the HOST:PORT on which this worker serves its outputs to other workers. If it is empty, the
	// worker holds no outputs.
	ListenAddress string
	// AdvertiseIP is the IP address at which other workers reach this worker. The default is the host in
	// ListenAddress.
	AdvertiseIP netip.Addr
	// ServerCredentials secures the incoming connections from other workers.
	ServerCredentials credentials.TransportCredentials
	// ClientCredentials secures the outgoing connections. If it is nil, no other worker can be reached.
	ClientCredentials credentials.TransportCredentials
}

// mayHaveRemotePeers reports whether the readers may be on other machines.
func (n NetworkConfig) mayHaveRemotePeers() bool {
	return n.ListenAddress != "" && !identity.IsLoopbackAddress(n.ListenAddress)
}

// NoPort is the value of --exchange-port that keeps a worker from opening a port for other workers.
const NoPort = "none"

// CheckPortFlag validates a value of --exchange-port. It must be a port number, NoPort, or empty for any free port.
func CheckPortFlag(setting string) error {
	if setting == "" || setting == NoPort {
		return nil
	}
	if _, err := strconv.ParseUint(setting, 10, 16); err != nil {
		return fmt.Errorf("--exchange-port %.20q: give a number up to 65535, or %s", setting, NoPort)
	}
	return nil
}

// ListenAddress returns the value for NetworkConfig.ListenAddress, given a host and a port setting that CheckPortFlag
// has accepted.
func ListenAddress(host, setting string) string {
	if setting == NoPort {
		return ""
	}
	return net.JoinHostPort(host, cmp.Or(setting, "0"))
}

// TLSNetworkConfig returns a NetworkConfig with TLS between workers.
func TLSNetworkConfig(listen string, reloader *identity.CertReloader) NetworkConfig {
	return NetworkConfig{
		ListenAddress:     listen,
		ServerCredentials: reloader.ServerCredentials(),
		ClientCredentials: reloader.ClientCredentials(identity.Worker),
	}
}
