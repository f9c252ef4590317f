//! `.../nodes/{n}/volumes/{v}/restic/{own|source}/FILE`: serves version 2 of restic's REST protocol to nodes, and
//! passes the files on to an S3 bucket.
//!
//! Each PersistentVolumeClaim has a restic *repository* for its backups, in that bucket. `own` names the repository of
//! the volume's claim, and `source` the repository from which the volume is restored. Besides restic's files, each
//! repository serves `password`, and `check`, the result of its last verification.
//!
//! A node may write a claim's repository only if the claim's data is on that node and the claim asks for backups. It
//! may read another repository only while the directory of a new volume waits to be filled from that repository.
//!
//! A *grant* is a signature that lets a cluster read a repository. The *catalog* records the time, size and consistency
//! of each backup. Deleted files stay in the *trash* for a week.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, header};
use quilt_api_types::volume_backups::{CHECK_FILE, Consistency, RepositoryCheck, VolumeSource};
use quilt_kube_api::Api;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_raft::{Feature, View};
use quilt_shares::Holder;
use serde_json::json;
use tokio::task::JoinSet;
use tracing::Instrument;

use super::account::{LOCK_BYTES_MAX, NewFile, Purpose, UnrecordedBytes, check_tenant_is_active};
use super::catalog::{self, Entry};
use super::layout::{self, Day, Namespace, TRASH};
use super::lineage::Lineage;
use super::owners::Owners;
use super::store::{BackupStore, StoreItems, StoredFile, move_file};
use super::tasks::read_policy;
use super::transfer::{TransferPools, Upload, send_chunks};
use super::{BackupState, StoreKeys, conflict, find_claim, open_store};
use crate::agent::volumes::{find, is_segment, read_source};
use crate::request::call::Call;
use crate::request::query::query_value;
use crate::response::refuse;

/// The kinds of files in a restic repository, which are also its directories.
const KINDS: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
const LIST_TYPE: &str = "application/vnd.x.restic.rest.v2";
/// The maximum size of a file. restic's data files (*packs*) have up to 16 MiB plus one more blob. A blob is larger
/// than 8 MiB only if it describes a directory with very many files.
const FILE_BYTES_MAX: usize = 64 << 20;
/// The maximum size of the file `check`. It has room for the IDs of about a thousand damaged backups.
const CHECK_BYTES_MAX: usize = 64 << 10;
const FILES_PER_CHUNK: usize = 256;
/// The number of slashes in `/api/agent/clusters/{c}/nodes/{n}/volumes/{v}/restic/`.
const SLASHES_BEFORE_SIDE: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    /// The repository of the volume's claim.
    Own,
    /// The repository from which the volume is filled.
    Source,
}

/// Parses the end of a URL path: returns which of the two repositories it names, and the file.
fn parse_path(path: &str) -> Option<(Side, &str)> {
    let rest = path.splitn(SLASHES_BEFORE_SIDE + 1, '/').last()?;
    match rest.split_once('/').unwrap_or((rest, "")) {
        ("own", file) => Some((Side::Own, file)),
        ("source", file) => Some((Side::Source, file)),
        _ => None,
    }
}

/// The repository that a node asks for, as far as the replicated state identifies it.
struct RequestedRepository {
    /// The tenant of the node.
    tenant: String,
    cluster: String,
    namespace: Namespace,
    claim: String,
    grant: Option<String>,
}

impl RequestedRepository {
    fn find(view: &View, call: &Call<'_>, ids: [&str; 3], side: Side) -> Result<Self, Problem> {
        let [cluster, node, volume] = ids;
        let agent = call.agent(view, cluster, node)?;
        let (volume, directory) = find(view, &agent, volume)?;
        let claim = find_claim(view, &volume)?.ok_or_else(|| conflict("the volume has no claim any more"))?;

        let source = if side == Side::Source {
            let waits_for = if directory.mark.is_none() { read_source(&volume) } else { None };
            waits_for.ok_or_else(|| conflict("the volume waits for no backup"))?
        } else if read_policy(view, &claim)?.is_wanted() {
            VolumeSource { claim: Some(claim.name().to_owned()), ..VolumeSource::default() }
        } else {
            return Err(conflict("the claim asks for no backups"));
        };

        // For `Side::Source`, `source` comes from an annotation of the volume, and its field `namespace` can name
        // another namespace without a grant. That is safe because only a user who may write PersistentVolumes can set
        // this field. Other users ask for a restore with a ConfigMap, and the controller that turns the ConfigMap into
        // the annotation never copies a namespace from it.
        let namespace =
            Namespace::find(view, cluster, source.namespace.as_deref().unwrap_or_else(|| claim.namespace()))?;
        let namespace =
            namespace.filter(|found| is_segment(&found.uid)).ok_or_else(|| conflict("the claim has no namespace"))?;

        let cluster = source.cluster.unwrap_or_else(|| cluster.to_owned());
        let claim = source.claim.unwrap_or_default();
        if ![&cluster, &namespace.name, &claim].into_iter().all(|name| is_segment(name)) {
            return Err(conflict("the source of the volume has an invalid name of a cluster or a claim"));
        }
        let grant = source.grant.filter(|grant| !grant.is_empty());
        Ok(Self { tenant: agent.entry.cluster.tenant_id, cluster, namespace, claim, grant })
    }

    fn locate_in(&self, directory: &str) -> String {
        format!("{}/{directory}/{}", self.cluster, self.claim)
    }

    /// Returns the path of the repository that the grant lets the cluster `reader` read. `None` if there is no grant
    /// and none is needed, because the repository is in the cluster `reader` itself.
    fn check_grant(&self, keys: &StoreKeys, reader: &str) -> Result<Option<String>, Problem> {
        if self.cluster == reader && self.grant.is_none() {
            return Ok(None);
        }

        let grant = self.grant.as_deref().unwrap_or_default();
        let (signature, directory) = grant.split_once('.').unwrap_or((grant, &self.namespace.name));
        let path = self.locate_in(directory);
        if layout::namespace_name(directory) != self.namespace.name || !keys.is_grant(&path, reader, signature) {
            let message = "the backup is of another cluster or an earlier namespace, and its grant is not valid";
            return Err(refuse::with(Code::Forbidden, message));
        }
        Ok(Some(path))
    }
}

/// Authorizes and serves one request of restic. `ids` are the ids of the cluster, the node and the volume.
pub(crate) async fn serve(
    backups: &BackupState,
    call: &Call<'_>,
    ids: [&str; 3],
    parts: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    let (side, file) = parse_path(parts.uri.path()).ok_or_else(|| refuse::not_found("repository"))?;
    let target = call.read(|view| RequestedRepository::find(view, call, ids, side)).await?;
    let (store, keys) = open_store(backups, call).await?;
    let granted = target.check_grant(&keys, ids[0])?;

    if side == Side::Source && ![Method::GET, Method::HEAD].contains(&parts.method) {
        return Err(refuse::with(Code::Forbidden, "the source of a volume can only be read"));
    }
    if side == Side::Own {
        keys.check_writable()?;
    }

    match (parts.method.as_str(), file) {
        ("GET", "password") => return Ok(Response::new(keys.derive_password(&target.cluster).into())),
        // restic sends this request to create the directories of a repository. A bucket needs none, so nothing is done.
        ("POST", "") => return Ok(Response::default()),
        _ => {}
    }

    let query = parts.uri.query().unwrap_or_default();
    let entry = Entry {
        taken_at_ms: call.replica().wall_ms(),
        epoch: backups.epoch,
        bytes: query_value(query, "bytes").and_then(|text| text.parse().ok()),
        consistency: query_value(query, "moment").and_then(Consistency::parse).unwrap_or_default(),
        volume: ids[2].to_owned(),
    };
    let request = FileRequest {
        entry,
        api: Arc::clone(call.api),
        store: Arc::clone(store),
        pools: backups.transfers.clone(),
        unrecorded: backups.unrecorded.clone(),
        epoch: backups.epoch,
        holder: Holder::tenant(target.tenant.as_str()),
        is_managed: call.replica().is_active(Feature::BackupBudgets),
        target,
        granted,
        file: file.to_owned(),
    };
    let range = parts.headers.get(header::RANGE).map(parse_range).transpose()?.flatten();

    // Answer in a separate task, so that the buffers do not count against the memory limit of this request. They count
    // against the memory that tenants share for transfers instead. Dropping the `JoinSet` aborts that task.
    let mut task = JoinSet::new();
    task.spawn(request.answer(parts.method.clone(), range, body).in_current_span());
    let answer = task.join_next().await.and_then(Result::ok);
    answer.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))
}

/// An authorized request for one file, or for the list of the files of one kind.
struct FileRequest {
    api: Arc<Api>,
    store: Arc<dyn BackupStore>,
    pools: TransferPools,
    unrecorded: UnrecordedBytes,
    epoch: u64,
    holder: Holder,
    /// Whether [`Feature::BackupBudgets`] is active, so that files count against the limit on the tenant's backups, and
    /// deleted files go to the trash.
    is_managed: bool,
    target: RequestedRepository,
    /// The path of the repository, if a grant names it.
    granted: Option<String>,
    file: String,
    /// The entry for the catalog, if the request stores a snapshot.
    entry: Entry,
}

impl FileRequest {
    async fn answer(self, method: Method, range: Option<Range<u64>>, body: Body) -> Result<Response<Body>, Problem> {
        match method {
            Method::POST if self.file == CHECK_FILE => self.receive_check(body).await.map(|()| Response::default()),
            Method::GET if self.file == CHECK_FILE => self.send_check().await,
            Method::POST => self.receive(body).await.map(|()| Response::default()),
            Method::DELETE => self.delete().await.map(|()| Response::default()),
            Method::HEAD => self.measure().await,
            _ if KINDS.contains(&self.file.trim_end_matches('/')) => self.list().await,
            _ => self.send(range).await,
        }
    }

    fn kind(&self) -> &str {
        self.file.split('/').next().unwrap_or_default()
    }

    fn is_counted_lock(&self) -> bool {
        self.is_managed && self.kind() == "locks"
    }

    /// Returns the path of the file within its repository.
    fn place(&self) -> Result<String, Problem> {
        find_place(&self.file).ok_or_else(|| refuse::not_found("file"))
    }

    async fn locate_repository(&self) -> Result<String, Problem> {
        if let Some(path) = &self.granted {
            return Ok(path.clone());
        }

        let owners = self.read_owners().await?;
        Ok(self.target.locate_in(&owners.choose_directory(&self.target.namespace)))
    }

    async fn read_owners(&self) -> Result<Owners, Problem> {
        Owners::read(&*self.store, &self.target.cluster, &self.target.namespace.name, self.epoch).await
    }

    /// Like [`FileRequest::locate_repository`], and records in the bucket which namespace owns the directory
    /// `CLUSTER/NAMESPACE`, since namespaces can reuse a name. A directory without an owner goes to this namespace.
    async fn prepare_repository(&self) -> Result<String, Problem> {
        let namespace = &self.target.namespace;
        let owners = self.read_owners().await?;
        if self.is_managed && !owners.is_confirmed() {
            self.unrecorded.charge(&self.api, self.describe_file(0)).await?;
            owners.confirm(&*self.store, namespace).await?;
        }
        Ok(self.target.locate_in(&owners.choose_directory(namespace)))
    }

    async fn locate_file(&self) -> Result<String, Problem> {
        let place = self.place()?;
        let repository = self.locate_repository().await?;
        Ok(format!("{repository}/{place}"))
    }

    async fn measure(&self) -> Result<Response<Body>, Problem> {
        let _room = self.pools.wait_for_room(&self.holder).await?;
        let StoredFile { bytes, .. } =
            self.store.measure(self.locate_file().await?).await?.ok_or_else(|| refuse::not_found("file"))?;
        Ok(respond(StatusCode::OK, header::CONTENT_LENGTH, bytes.into(), Body::empty()))
    }

    async fn send(&self, range: Option<Range<u64>>) -> Result<Response<Body>, Problem> {
        let room = self.pools.wait_for_room(&self.holder).await?;
        let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
        let path = self.locate_file().await?;
        let found = match self.store.read(path.clone(), range.clone()).await {
            // The range begins beyond the end of the file, so the file was truncated. Answer 404, because restic would
            // take the store's error for an outage, and repeat the request for minutes.
            Err(_) if self.ends_before(path, range).await => None,
            read => read?,
        };

        let (bytes, chunks) = found.ok_or_else(|| refuse::not_found("file"))?;
        Ok(respond(status, header::CONTENT_LENGTH, bytes.into(), send_chunks(chunks, room)))
    }

    async fn ends_before(&self, path: String, range: Option<Range<u64>>) -> bool {
        let Some(range) = range else { return false };
        self.store.measure(path).await.ok().flatten().is_some_and(|file| file.bytes <= range.start)
    }

    async fn send_check(&self) -> Result<Response<Body>, Problem> {
        let _room = self.pools.wait_for_room(&self.holder).await?;
        let repository = self.locate_repository().await?;

        let mut check = catalog::read_check(&*self.store, &repository).await?;
        let snapshots = catalog::list_snapshots(&*self.store, vec![repository]).await?;
        check.of_copies = Lineage::read(&self.api.replica.own_view(), self.epoch)?.find_backups_of_copies(&snapshots);
        Ok(Response::new(json!(check).to_string().into()))
    }

    async fn receive_check(&self, body: Body) -> Result<(), Problem> {
        let mut upload = Upload::new(&self.pools, &self.holder, body, CHECK_BYTES_MAX);
        let content = upload.receive_part().await?.concat();
        let check: RepositoryCheck = serde_json::from_slice(&content)
            .map_err(|_| refuse::with(Code::BadRequest, "the file check must be a JSON object, as agents write it"))?;
        let text = json!(RepositoryCheck { of_copies: Vec::new(), ..check }).to_string();

        let _room = upload.wait_for_room().await?;
        let path = format!("{}/{CHECK_FILE}", self.prepare_repository().await?);
        if self.is_managed {
            check_tenant_is_active(&self.api.replica.own_view(), &self.target.tenant)?;
            if self.store.measure(path.clone()).await?.is_none() {
                self.unrecorded.charge(&self.api, self.describe_file(text.len())).await?;
            }
        }
        self.store.write(path, vec![text.into()]).await
    }

    async fn list(&self) -> Result<Response<Body>, Problem> {
        let room = self.pools.wait_for_room(&self.holder).await?;
        let repository = self.locate_repository().await?;
        let mut files = self.store.list(format!("{repository}/{}", self.kind()));

        // Read the first file before responding, so that a failure of the bucket becomes an error response with its
        // cause. A later failure can only leave the JSON incomplete.
        let chunks = match files.try_next().await? {
            Some(first) => render_list(&first, files),
            None => stream::iter([Ok("[]".into())]).boxed(),
        };
        Ok(respond(
            StatusCode::OK,
            header::CONTENT_TYPE,
            HeaderValue::from_static(LIST_TYPE),
            send_chunks(chunks, room),
        ))
    }

    async fn receive(&self, body: Body) -> Result<(), Problem> {
        let bytes_max = if self.is_counted_lock() { LOCK_BYTES_MAX } else { FILE_BYTES_MAX };
        let mut upload = Upload::new(&self.pools, &self.holder, body, bytes_max);
        let Err(problem) = self.store_file(&mut upload).await else { return Ok(()) };

        if problem.envelope().code == Code::BudgetExceeded {
            self.api.budgets.count_refused_backup(&self.target.tenant);
        }
        if matches!(problem.code(), 403 | 429 | 503) {
            upload.discard().await;
        }
        Err(problem)
    }

    /// Receives a file, and stores it in one or several parts. No memory for a request to the bucket is held while
    /// waiting for the client.
    async fn store_file(&self, upload: &mut Upload<'_>) -> Result<(), Problem> {
        let place = self.place()?;
        let mut part = upload.receive_part().await?;
        let mut room = upload.wait_for_room().await?;
        let repository = self.prepare_repository().await?;
        let path = format!("{repository}/{place}");

        if upload.has_ended {
            self.accept_file(upload, &repository).await?;
            self.store.write(path.clone(), part).await?;
            if self.is_counted_lock() {
                self.unrecorded.remember_lock(&self.target.tenant, path).await;
            }
            return Ok(());
        }

        let mut file = self.store.begin_file(path.clone()).await?;
        while !upload.has_ended {
            if self.is_managed {
                self.describe_file(upload.received_bytes).admit(&self.api.replica.own_view(), 0)?;
            }
            file.append(part).await?;
            drop(room);

            part = upload.receive_part().await?;
            room = upload.wait_for_room().await?;
        }

        file.append(part).await?;
        self.accept_file(upload, &repository).await?;
        file.complete().await
    }

    /// Adds a snapshot to the catalog. A snapshot that is stored a second time keeps its entry, because a new entry
    /// would make it look like the newest backup.
    async fn add_to_catalog(&self, repository: &str, id: &str) -> Result<(), Problem> {
        let is_stored = self.store.measure(format!("{repository}/{}", self.file)).await?.is_some();
        if is_stored || self.store.list(Entry::locate_directory(repository, id)).try_next().await?.is_some() {
            return Ok(());
        }

        if self.is_managed {
            self.unrecorded.charge(&self.api, self.describe_file(0)).await?;
        }
        self.store.write(self.entry.locate(repository, id), vec![Bytes::from_static(b"\n")]).await
    }

    /// Makes the last checks before a file appears in the bucket, and counts it against the limit on the tenant's
    /// backups.
    async fn accept_file(&self, upload: &mut Upload<'_>, repository: &str) -> Result<(), Problem> {
        // All files but `config` have the hash of their content as their name. Checking the hash keeps a node from
        // overwriting a file with other content.
        if let Some((_, name)) = self.file.split_once('/') {
            upload.check_hash(name)?;
        }
        self.protect_keys(repository).await?;

        if self.is_managed {
            self.unrecorded.charge(&self.api, self.describe_file(upload.received_bytes)).await?;
        }
        match self.file.strip_prefix("snapshots/") {
            Some(id) => self.add_to_catalog(repository, id).await,
            None => Ok(()),
        }
    }

    fn describe_file(&self, bytes: usize) -> NewFile<'_> {
        let purpose =
            if matches!(self.kind(), "locks" | "index" | CHECK_FILE) { Purpose::Pruning } else { Purpose::Backup };
        NewFile { tenant: &self.target.tenant, cluster: &self.target.cluster, bytes: bytes as u64, purpose }
    }

    /// Refuses a change of a repository's `config` and key files once the repository exists. Such a change would make
    /// all its backups unreadable.
    async fn protect_keys(&self, repository: &str) -> Result<(), Problem> {
        let is_protected = self.file == "config" || (self.kind() == "keys" && self.is_managed);
        if is_protected && self.store.measure(format!("{repository}/config")).await?.is_some() {
            return Err(conflict("the repository exists"));
        }
        Ok(())
    }

    async fn delete(&self) -> Result<(), Problem> {
        let place = self.place()?;
        let _room = self.pools.wait_for_room(&self.holder).await?;
        let repository = self.locate_repository().await?;
        let path = format!("{repository}/{place}");

        if !self.is_managed {
            self.store.delete(path).await?;
            return self.delete_files(self.list_entries(&repository).await?).await;
        }

        check_tenant_is_active(&self.api.replica.own_view(), &self.target.tenant)?;
        self.protect_keys(&repository).await?;
        match self.kind() {
            "locks" => return self.unrecorded.delete_lock(&self.api, &*self.store, &self.target.tenant, path).await,
            "keys" => return self.store.delete(path).await,
            _ => {}
        }

        // Deleting a missing file succeeds, because restic repeats a request whose answer was lost.
        if self.store.measure(path.clone()).await?.is_none() {
            return Ok(());
        }
        let Day(today) = Day::from_wall_ms(self.api.replica.wall_ms());
        let trash = format!("{repository}/{TRASH}/{today}");

        // The catalog entries are copied to the trash first and deleted last, so that a snapshot is never without its
        // entry.
        let entries = self.list_entries(&repository).await?;
        for entry in &entries {
            self.store.copy(entry.path.clone(), entry.path.replacen(&repository, &trash, 1)).await?;
        }
        move_file(&*self.store, path, format!("{trash}/{place}")).await?;
        self.delete_files(entries).await
    }

    /// Lists the catalog entries of the file. Only a snapshot has any.
    async fn list_entries(&self, repository: &str) -> Result<Vec<StoredFile>, Problem> {
        let Some(id) = self.file.strip_prefix("snapshots/") else { return Ok(Vec::new()) };
        self.store.list(Entry::locate_directory(repository, id)).try_collect().await
    }

    async fn delete_files(&self, files: Vec<StoredFile>) -> Result<(), Problem> {
        for file in files {
            self.store.delete(file.path).await?;
        }
        Ok(())
    }
}

fn render_list(first: &StoredFile, others: StoreItems<StoredFile>) -> StoreItems<Bytes> {
    let describe = |file: &StoredFile| json!({"name": file.name(), "size": file.bytes, "written_at": file.written_at});
    let start = stream::iter([Ok(format!("[{}", describe(first)))]);
    let texts = start.chain(others.map_ok(move |file| format!(",{}", describe(&file))));
    let chunks = texts.chain(stream::iter([Ok("]".to_owned())])).try_chunks(FILES_PER_CHUNK);
    chunks.map_ok(|texts| texts.concat().into()).map_err(|error| error.1).boxed()
}

/// Returns the path at which restic's own client for S3 looks for a file, or `None` for an invalid name.
fn find_place(file: &str) -> Option<String> {
    let Some((kind, name)) = file.split_once('/') else { return (file == "config").then(|| file.to_owned()) };
    let is_hash = name.len() == 64 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if !is_hash || !KINDS.contains(&kind) {
        return None;
    }

    Some(if kind == "data" { format!("data/{}/{name}", &name[..2]) } else { file.to_owned() })
}

fn respond(status: StatusCode, name: header::HeaderName, value: HeaderValue, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(name, value);
    response
}

/// Parses the header `Range`. `None` means the whole file.
fn parse_range(header: &HeaderValue) -> Result<Option<Range<u64>>, Problem> {
    let parse = || match header.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')? {
        ("0", "") => Some(None),
        (first, last) => {
            let end = if last.is_empty() { FILE_BYTES_MAX as u64 } else { last.parse::<u64>().ok()?.checked_add(1)? };
            Some(first.parse().ok()?..end).filter(|range| !range.is_empty()).map(Some)
        }
    };
    parse().ok_or_else(|| refuse::with(Code::BadRequest, "Range must be bytes=FIRST-LAST or bytes=FIRST-"))
}
