# Starts xrdp, which logs the name of each client. No session manager runs, so nobody can log in.
# Without its channels, FreeRDP fails and connects again, so that both servers would log its name.
mount -t tmpfs tmpfs /var/log
mkdir /run/xrdp
openssl req -x509 -newkey rsa:2048 -nodes -subj "/CN=$HOST" -keyout key.pem -out certificate.pem 2>/dev/null
cat >xrdp.ini <<INI
[Globals]
port=tcp://$ADDRESS:3389
fork=true
allow_channels=true
security_layer=tls
certificate=$PWD/certificate.pem
key_file=$PWD/key.pem

[Logging]
LogFile=/run/data/$HOST-xrdp.log
LogLevel=INFO
EnableSyslog=false
INI
exec xrdp --nodaemon --config "$PWD/xrdp.ini"
