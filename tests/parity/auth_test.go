package parity

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	authpb "go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/metadata"
)

func TestAuth(t *testing.T) { runSection(t, authScripts) }

// withAuth makes passwords cheap.
var withAuth = Options{Flags: []string{"--bcrypt-cost", "4"}}

// as continues as another user; with an empty name as a client without one.
func (s *Session) as(ctx context.Context, user, password string) {
	s.Note("as %q", user)
	if user == "" {
		s.ctx = ctx
		return
	}
	response, err := s.Auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: password})
	if err != nil {
		return
	}
	s.ctx = metadata.AppendToOutgoingContext(ctx, "token", response.Token)
}

func (s *Session) addUser(name, password string, roles ...string) {
	_, _ = s.Auth.UserAdd(s.ctx, &pb.AuthUserAddRequest{Name: name, Password: password})
	for _, role := range roles {
		_, _ = s.Auth.UserGrantRole(s.ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: role})
	}
}

func (s *Session) addRole(name string, permissions ...*authpb.Permission) {
	_, _ = s.Auth.RoleAdd(s.ctx, &pb.AuthRoleAddRequest{Name: name})
	for _, permission := range permissions {
		_, _ = s.Auth.RoleGrantPermission(s.ctx, &pb.AuthRoleGrantPermissionRequest{Name: name, Perm: permission})
	}
}

func permits(kind authpb.Permission_Type, key, end string) *authpb.Permission {
	return &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)}
}

// enableAuth creates the users root, reader (keys a to c), writer (keys b to d) and idle, and enables authentication.
func (s *Session) enableAuth() {
	s.addRole("root")
	s.addUser("root", "secret", "root")
	s.addRole("reads", permits(authpb.READ, "a", "b"), permits(authpb.READ, "b", "c"))
	s.addRole("writes", permits(authpb.WRITE, "b", "d"), permits(authpb.READWRITE, "x", ""))
	s.addUser("reader", "r", "reads")
	s.addUser("writer", "w", "writes")
	s.addUser("idle", "i")
	_, _ = s.Auth.AuthEnable(s.ctx, &pb.AuthEnableRequest{})
}

// showAuth lists all users and roles.
func (s *Session) showAuth() {
	_, _ = s.Auth.AuthStatus(s.ctx, &pb.AuthStatusRequest{})
	if users, err := s.Auth.UserList(s.ctx, &pb.AuthUserListRequest{}); err == nil {
		for _, user := range users.Users {
			_, _ = s.Auth.UserGet(s.ctx, &pb.AuthUserGetRequest{Name: user})
		}
	}
	if roles, err := s.Auth.RoleList(s.ctx, &pb.AuthRoleListRequest{}); err == nil {
		for _, role := range roles.Roles {
			_, _ = s.Auth.RoleGet(s.ctx, &pb.AuthRoleGetRequest{Role: role})
		}
	}
}

var authScripts = []Script{
	{Name: "auth_disabled", Run: func(ctx context.Context, s *Session) {
		_, _ = s.Auth.AuthStatus(ctx, &pb.AuthStatusRequest{})
		_, _ = s.Auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "x"})
		_, _ = s.Auth.Authenticate(ctx, &pb.AuthenticateRequest{})
		token := metadata.AppendToOutgoingContext(ctx, "token", "nonsense")
		_, _ = s.KV.Put(token, &pb.PutRequest{Key: []byte("a")})
		_, _ = s.KV.Range(token, &pb.RangeRequest{Key: []byte("a")})
		_, _ = s.Auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
		_, _ = s.Auth.AuthDisable(ctx, &pb.AuthDisableRequest{})
		s.addUser("root", "secret")
		_, _ = s.Auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
		s.showAuth()
	}},
	{Name: "changes_of_users_and_roles", Options: withAuth, Run: func(ctx context.Context, s *Session) {
		s.addRole("r", permits(authpb.READ, "a", ""), permits(authpb.WRITE, "a", ""), permits(authpb.READ, "a", "b"),
			permits(authpb.WRITE, "a", "b"), permits(authpb.READ, "b", "a"), permits(authpb.READ, "", "a"),
			permits(authpb.READWRITE, "c", "\x00"), permits(authpb.READ, "\x00", "\x00"), nil)
		s.addRole("r")
		s.addRole("")
		s.addRole("unused")
		_, _ = s.Auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "none", Perm: permits(authpb.READ, "a", "")})
		s.addUser("u", "p", "r", "r", "none", "root")
		s.addUser("u", "p")
		s.addUser("", "p")
		_, _ = s.Auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "certificate", Password: "ignored", Options: &authpb.UserAddOptions{NoPassword: true}})
		_, _ = s.Auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "hashed", HashedPassword: "ignored"})
		_, _ = s.Auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "long", Password: strings.Repeat("x", 73)})
		s.showAuth()
		for _, name := range []string{"u", "certificate", "none"} {
			_, _ = s.Auth.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: name, Password: "new"})
			_, _ = s.Auth.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: name, HashedPassword: "not base64"})
			_, _ = s.Auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: "unused"})
			_, _ = s.Auth.UserRevokeRole(ctx, &pb.AuthUserRevokeRoleRequest{Name: name, Role: "unused"})
			_, _ = s.Auth.UserRevokeRole(ctx, &pb.AuthUserRevokeRoleRequest{Name: name, Role: "unused"})
			_, _ = s.Auth.UserGet(ctx, &pb.AuthUserGetRequest{Name: name})
		}
		for _, end := range []string{"", "b", "x"} {
			_, _ = s.Auth.RoleRevokePermission(ctx, &pb.AuthRoleRevokePermissionRequest{Role: "r", Key: []byte("a"), RangeEnd: []byte(end)})
		}
		_, _ = s.Auth.RoleRevokePermission(ctx, &pb.AuthRoleRevokePermissionRequest{Role: "none", Key: []byte("a")})
		_, _ = s.Auth.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: "r"})
		_, _ = s.Auth.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: "none"})
		_, _ = s.Auth.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: "r"})
		_, _ = s.Auth.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: "r"})
		_, _ = s.Auth.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: "certificate"})
		_, _ = s.Auth.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: "certificate"})
		s.showAuth()
		s.Restart()
		s.showAuth()
	}},
	{Name: "permissions", Options: withAuth, Run: func(ctx context.Context, s *Session) {
		s.enableAuth()
		for _, user := range [][2]string{{"", ""}, {"reader", "r"}, {"writer", "w"}, {"idle", "i"}, {"idle", "wrong"}, {"none", "x"}, {"root", "secret"}} {
			s.as(ctx, user[0], user[1])
			s.useEverything()
		}
	}},
	{Name: "root_is_protected", Options: withAuth, Run: func(ctx context.Context, s *Session) {
		s.enableAuth()
		s.as(ctx, "root", "secret")
		_, _ = s.Auth.UserDelete(s.ctx, &pb.AuthUserDeleteRequest{Name: "root"})
		_, _ = s.Auth.UserRevokeRole(s.ctx, &pb.AuthUserRevokeRoleRequest{Name: "root", Role: "root"})
		_, _ = s.Auth.RoleDelete(s.ctx, &pb.AuthRoleDeleteRequest{Role: "root"})
		_, _ = s.Auth.AuthEnable(s.ctx, &pb.AuthEnableRequest{})
		_, _ = s.Auth.AuthDisable(s.ctx, &pb.AuthDisableRequest{})
		s.showAuth()
		s.ctx = ctx
		s.All()
		_, _ = s.Auth.UserDelete(s.ctx, &pb.AuthUserDeleteRequest{Name: "root"})
		_, _ = s.Auth.AuthEnable(s.ctx, &pb.AuthEnableRequest{})
	}},
	{Name: "tokens_end", Options: withAuth, Run: func(ctx context.Context, s *Session) {
		s.enableAuth()
		s.as(ctx, "root", "secret")
		root := s.ctx
		s.as(ctx, "reader", "r")
		reader := s.ctx
		s.Get("a")
		// Another user's change leaves simple tokens valid.
		_, _ = s.Auth.UserDelete(root, &pb.AuthUserDeleteRequest{Name: "idle"})
		s.Get("a")
		_, _ = s.Auth.UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "reader", Password: "new"})
		s.Get("a")
		s.as(ctx, "reader", "r")
		s.as(ctx, "reader", "new")
		s.Get("a")
		_, _ = s.Auth.AuthDisable(root, &pb.AuthDisableRequest{})
		s.ctx = reader
		s.Get("a")
		_, _ = s.Auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
		s.Get("a")
		for _, token := range []string{"", "x", "x.1", "Bearer "} {
			s.ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
			s.Get("a")
		}
	}},
	{Name: "lock_waits_while_roles_change", Options: withAuth, Run: func(ctx context.Context, s *Session) {
		s.enableAuth()
		s.as(ctx, "root", "secret")
		root := s.ctx
		s.Grant(1, 1000)
		s.Grant(2, 1000)
		held, _ := s.Lock.Lock(root, lockRequest(1))
		waiting := s.Branch()
		done := make(chan struct{})
		go func() { defer close(done); _, _ = waiting.Lock.Lock(root, lockRequest(2)) }()
		s.awaitCount(root, "mutex/", 2)
		s.addRole("another")
		_, _ = s.Lock.Unlock(root, &lockpb.UnlockRequest{Key: held.GetKey()})
		<-done
		s.Join("of the waiter", waiting)
		s.All()
	}},
	{Name: "gateway_with_a_token", Options: withAuth, Run: func(ctx context.Context, s *Session) {
		s.enableAuth()
		s.HTTP("POST", "/v3/kv/range", `{"key":"YQ=="}`)
		s.HTTP("POST", "/v3/auth/authenticate", `{"name":"reader","password":"wrong"}`)
		s.as(ctx, "reader", "r")
		s.HTTP("POST", "/v3/kv/range", `{"key":"YQ=="}`)
		s.HTTP("POST", "/v3/kv/put", `{"key":"YQ=="}`)
		s.ctx = metadata.AppendToOutgoingContext(ctx, "token", "nonsense")
		s.HTTP("POST", "/v3/kv/range", `{"key":"YQ=="}`)
	}},
	{Name: "json_web_tokens", Options: withJWT(), Run: func(ctx context.Context, s *Session) {
		s.enableAuth()
		s.as(ctx, "reader", "r")
		s.Get("a")
		s.Put("a", "1")
		reader := s.ctx
		s.as(ctx, "root", "secret")
		s.addUser("another", "x")
		s.showAuth()
		s.ctx = reader
		s.Get("a")
		s.as(ctx, "reader", "r")
		s.Get("a")
	}},
	{Name: "certificates_name_users", Options: Options{TLS: true, Flags: []string{"--bcrypt-cost", "4"}}, Run: func(_ context.Context, s *Session) {
		s.addUser("client", "c")
		s.addRole("app", permits(authpb.READWRITE, "a", "b"))
		_, _ = s.Auth.UserGrantRole(s.ctx, &pb.AuthUserGrantRoleRequest{User: "client", Role: "app"})
		s.enableAuth()
		s.useEverything()
		s.HTTP("POST", "/v3/kv/range", `{"key":"YQ=="}`)
	}},
	{Name: "random_users", Options: withAuth, Run: func(ctx context.Context, s *Session) {
		sendRandomAsUsers(ctx, s, rand.New(rand.NewPCG(*seed, 1)))
	}},
}

// withJWT writes a secret, which both servers read.
func withJWT() Options {
	file := filepath.Join(os.TempDir(), fmt.Sprintf("parity-jwt-%d", os.Getpid()))
	if err := os.WriteFile(file, []byte("a secret"), 0o600); err != nil {
		panic(err)
	}
	return Options{Flags: []string{"--bcrypt-cost", "4", "--auth-token", "jwt,sign-method=HS256,ttl=1h,priv-key=" + file}}
}

// useEverything sends each kind of request once.
func (s *Session) useEverything() {
	s.Put("a", "1")
	s.Put("b", "2")
	s.Put("x", "3")
	s.PutRequest(&pb.PutRequest{Key: []byte("b"), PrevKv: true})
	s.PutRequest(&pb.PutRequest{Key: []byte("x"), PrevKv: true})
	for _, end := range []string{"", "b", "c", "d", "\x00"} {
		s.Range(&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte(end)})
		s.Range(&pb.RangeRequest{Key: []byte("b"), RangeEnd: []byte(end), Serializable: true})
	}
	s.RangeStreamMerged(s.ctx, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c")})
	s.DeleteRange(&pb.DeleteRangeRequest{Key: []byte("b"), RangeEnd: []byte("d")})
	s.DeleteRange(&pb.DeleteRangeRequest{Key: []byte("b"), PrevKv: true})
	s.DeleteRange(&pb.DeleteRangeRequest{Key: []byte("a")})
	s.Txn(nil, []*pb.RequestOp{getOp(&pb.RangeRequest{Key: []byte("a")})}, nil)
	s.Txn(nil, []*pb.RequestOp{getOp(&pb.RangeRequest{Key: []byte("a")})}, []*pb.RequestOp{putOp(&pb.PutRequest{Key: []byte("z")})})
	s.Txn([]*pb.Compare{{Key: []byte("b"), Target: pb.Compare_VERSION}}, []*pb.RequestOp{putOp(&pb.PutRequest{Key: []byte("b")})}, nil)
	s.Txn(nil, []*pb.RequestOp{putOp(&pb.PutRequest{Key: []byte("b")}), deleteOp(&pb.DeleteRangeRequest{Key: []byte("c")})}, nil)
	s.Grant(7, 1000)
	s.PutLeased("x", "leased", 7)
	s.TimeToLive(7)
	_, _ = s.Lease.LeaseLeases(s.ctx, &pb.LeaseLeasesRequest{})
	s.Revoke(7)
	s.Compact(2)
	_, _ = s.Maintenance.Alarm(s.ctx, &pb.AlarmRequest{})
	_, _ = s.Maintenance.Alarm(s.ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE})
	_, _ = s.Maintenance.HashKV(s.ctx, &pb.HashKVRequest{})
	_, _ = s.Maintenance.Defragment(s.ctx, &pb.DefragmentRequest{})
	_, _ = s.Cluster.MemberList(s.ctx, &pb.MemberListRequest{})
	_, _ = s.Cluster.MemberRemove(s.ctx, &pb.MemberRemoveRequest{ID: 1})
	_, _ = s.Cluster.MemberUpdate(s.ctx, &pb.MemberUpdateRequest{ID: 1, PeerURLs: []string{"http://127.0.0.1:1"}})
	_, _ = s.Cluster.MemberPromote(s.ctx, &pb.MemberPromoteRequest{ID: 1})
	_, _ = s.Maintenance.Status(s.ctx, &pb.StatusRequest{})
	// For root, the other calls would change the cluster or return the files of one implementation.
	if _, err := s.Maintenance.Hash(s.ctx, &pb.HashRequest{}); err != nil {
		_, _ = s.Cluster.MemberAdd(s.ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:1"}})
		_, _ = s.Maintenance.MoveLeader(s.ctx, &pb.MoveLeaderRequest{TargetID: 1})
		_, _ = s.Maintenance.Downgrade(s.ctx, &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})
		if snapshot, err := s.Maintenance.Snapshot(s.ctx, &pb.SnapshotRequest{}); err == nil {
			_, _ = snapshot.Recv()
		}
	}
	watch := s.WatchWith(s.ctx)
	defer watch.Close()
	watch.Create(&pb.WatchCreateRequest{Key: []byte("a")})
	watch.Create(&pb.WatchCreateRequest{RangeEnd: []byte{0}})
	s.showAuth()
}

// sendRandomAsUsers changes permissions and uses keys as random users.
func sendRandomAsUsers(ctx context.Context, s *Session, random *rand.Rand) {
	s.recorder.isRandom = true
	s.enableAuth()
	c := &generator{Rand: random}
	users, roles := []string{"root", "u", "v"}, []string{"r", "s", "t"}
	s.as(ctx, "root", "secret")
	contexts := map[string]context.Context{"root": s.ctx}
	for _, name := range users[1:] {
		s.ctx = contexts["root"]
		s.addUser(name, name)
		s.as(ctx, name, name)
		contexts[name] = s.ctx
	}
	for step := range *steps {
		s.Note("step %d", step)
		if c.IntN(4) > 0 {
			s.ctx = contexts[users[c.IntN(3)]]
			c.step(ctx, s)
			continue
		}
		s.ctx = contexts["root"]
		user, role := users[1+c.IntN(2)], roles[c.IntN(3)]
		key, end := []byte(c.key()), c.end()
		switch c.IntN(8) {
		case 0:
			_, _ = s.Auth.RoleAdd(s.ctx, &pb.AuthRoleAddRequest{Name: role})
		case 1:
			_, _ = s.Auth.RoleDelete(s.ctx, &pb.AuthRoleDeleteRequest{Role: role})
		case 2, 3:
			_, _ = s.Auth.UserGrantRole(s.ctx, &pb.AuthUserGrantRoleRequest{User: user, Role: role})
		case 4:
			_, _ = s.Auth.UserRevokeRole(s.ctx, &pb.AuthUserRevokeRoleRequest{Name: user, Role: role})
		case 5, 6:
			permission := &authpb.Permission{PermType: authpb.Permission_Type(c.IntN(3)), Key: key, RangeEnd: end}
			_, _ = s.Auth.RoleGrantPermission(s.ctx, &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission})
		case 7:
			_, _ = s.Auth.RoleRevokePermission(s.ctx, &pb.AuthRoleRevokePermissionRequest{Role: role, Key: key, RangeEnd: end})
		}
	}
	s.ctx = contexts["root"]
	s.showAuth()
	s.All()
}
