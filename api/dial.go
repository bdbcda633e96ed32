package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/base/sameuser"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// The client sends keepalive pings to detect a frozen coordinator, because such a coordinator keeps its
// connections open.
const keepaliveTime, keepaliveTimeout = 10 * time.Second, 5 * time.Second

// connectTimeout is how long an address may stay silent before an attempt to connect to it fails.
const connectTimeout = 5 * time.Second

// Dial returns a client for the coordinator at addr ("host:port"). The client uses TLS if you pass [WithLogin],
// [WithPKI] or [WithTLS]. Without TLS, it refuses a server on a loopback address that belongs to another Unix user
// than this one or root, unless you pass [WithInsecure].
//
// Addr may list several coordinators of one cluster, separated by commas. Calls go to the
// leader, and follow a failover. If an address doesn't accept a connection within 250 ms, the
// client tries the next one as well. Dial doesn't connect, so a wrong address fails the first
// call.
func Dial(addr string, options ...DialOption) (*Client, error) {
	grpcOptions := []grpc.DialOption{
		// Without this option, each connection first waits for a DNS TXT lookup.
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxCallSendMsgSize(protocol.MaxMessageBytes)),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: grpcbackoff.DefaultConfig, MinConnectTimeout: connectTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveTime, Timeout: keepaliveTimeout}),
	}
	var plaintext credentials.TransportCredentials = loopbackOwnerCredentials{insecure.NewCredentials()}
	var onWait func(error)
	var defaultAddr string
	var loginKeys *keySource
	for _, option := range options {
		if option.err != nil {
			return nil, option.err
		}
		grpcOptions = append(grpcOptions, option.grpcOptions...)
		defaultAddr = cmp.Or(option.defaultAddr, defaultAddr)
		loginKeys = cmp.Or(option.loginKeys, loginKeys)
		if option.onWait != nil {
			onWait = option.onWait
		}
		if option.isInsecure {
			plaintext = insecure.NewCredentials()
		}
	}
	// Put these credentials first, so that those of any option override them.
	grpcOptions = slices.Insert(grpcOptions, 0, grpc.WithTransportCredentials(plaintext))

	leader, err := newLeaderConn(cmp.Or(addr, defaultAddr), grpcOptions)
	if err != nil {
		return nil, err
	}
	leader.outageReporter.onOutage = onWait
	client := newClient(leader, retrier{leader, leader.outageReporter})
	if loginKeys != nil {
		client.stopRenewing = loginKeys.startRenewingLogin(cmp.Or(addr, defaultAddr), grpcOptions)
	}
	return client, nil
}

// DialOption is an option of [Dial]. A later option overrides an earlier one.
type DialOption struct {
	grpcOptions []grpc.DialOption
	onWait      func(error)
	defaultAddr string // used if the address given to Dial is empty
	isInsecure  bool
	loginKeys   *keySource // set if the client renews a saved login
	err         error      // returned by Dial
}

// WithInsecure lets a client without TLS use a coordinator that another Unix user runs on this machine, like the flag
// --insecure. That user can read everything that the client sends. The option has no effect on a client with TLS.
func WithInsecure() DialOption { return DialOption{isInsecure: true} }

// loopbackOwnerCredentials check who owns a server before the client sends anything, because any user of a shared
// machine can listen on a free loopback port.
type loopbackOwnerCredentials struct {
	credentials.TransportCredentials
}

func (c loopbackOwnerCredentials) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if err := sameuser.CheckLoopbackServer(ctx, conn); errors.Is(err, sameuser.ErrOtherUser) {
		return nil, nil, fmt.Errorf("%w; if you trust that user, pass --insecure (api.WithInsecure in Go, insecure=True in Python)", err)
	} else if err != nil {
		return nil, nil, err
	}
	return c.TransportCredentials.ClientHandshake(ctx, authority, conn)
}

func (c loopbackOwnerCredentials) Clone() credentials.TransportCredentials { return c }

// WithGRPC passes options to gRPC, such as an interceptor or a dialer.
func WithGRPC(options ...grpc.DialOption) DialOption { return DialOption{grpcOptions: options} }

// OnWait sets a function that tells the user about an outage. Calls such as Watch, Result and Upload reconnect until
// their context ends, and once they have been failing for about five seconds, the client calls report with the
// latest error. It does so once per outage, however many calls are waiting. The function must not block.
func OnWait(report func(cause error)) DialOption { return DialOption{onWait: report} }

// TLSFiles holds the paths of the PEM files for mutual TLS. The command "millrace admin certs" creates these
// files.
type TLSFiles struct {
	// Cert is the client's certificate. Its roles decide which calls the client may make.
	Cert string
	// Key is the private key of Cert.
	Key string
	// CA holds the certificate authorities that the client trusts.
	CA string
}

// WithTLS connects with mutual TLS. The client accepts a server whose certificate is signed by the
// CA and has the role coordinator. It ignores the host names in that certificate.
//
// Dial fails with the code Invalid if the files can't be read or don't belong together. The client
// reads them again for each new connection, so a renewed certificate needs no restart.
func WithTLS(files TLSFiles) DialOption {
	if files.Cert == "" || files.Key == "" || files.CA == "" {
		return DialOption{err: errorf(Invalid, "TLSFiles is incomplete: set Cert, Key and CA")}
	}
	return withTLSPaths(mtls.Files{Cert: files.Cert, Key: files.Key, CA: files.CA})
}

// WithPKI is like [WithTLS], but takes a folder created by the command "millrace admin certs". It uses the files
// ca.crt, NAME.crt and NAME.key in that folder. The names "client" and "operator" are always available.
func WithPKI(folder, name string) DialOption { return withTLSPaths(mtls.FilesIn(folder, name)) }

func withTLSPaths(paths mtls.Files) DialOption {
	keys, err := openKeySource(paths)
	if err != nil {
		return DialOption{err: errorf(Invalid, "%v", err)}
	}
	return WithGRPC(keys.dialOption())
}

// WithLogin is like [WithTLS], but uses the certificate that the command "millrace login" saved for the current user.
// If the address given to [Dial] is empty, the client also uses the saved addresses of the coordinators. Dial fails
// with the code Invalid if there is no usable login.
//
// Until it is closed, the client renews the login in the background, about once a day, so a service stays logged in for
// as long as it runs. It saves the new certificate for other programs and for its own next start. If a renewal fails, or
// if the folder is read-only, the client logs a warning with package slog, and continues with its latest certificate.
func WithLogin() DialOption {
	dir, err := login.Folder()
	if err != nil {
		return DialOption{err: errorf(Invalid, "cannot use the folder of millrace login: %v", err)}
	}

	servers, err := login.ReadServers(dir)
	if err != nil {
		return dialOptionForLoginError(err)
	}

	keys, err := openKeySource(login.TLSFiles(dir))
	if err != nil {
		return dialOptionForLoginError(err)
	}
	return DialOption{grpcOptions: []grpc.DialOption{keys.dialOption()}, defaultAddr: servers, loginKeys: keys}
}

func dialOptionForLoginError(cause error) DialOption {
	return DialOption{err: errorf(Invalid, "%v; ask an operator for a token, then run millrace login", cause)}
}
